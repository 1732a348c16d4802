// This module renders the banner that says why there is no status, and where to get one.

import { el, renderList, setAttribute } from "./dom.js";
import { isDirect } from "./feed.js";

const byId = (id) => document.getElementById(id);

// renderOutage shows the banner. status is the last known one, if any. rejection is the server's reason, if it has responded.
export function renderOutage(status, rejection) {
  const monitors = (status?.monitors ?? []).map((m) => ({ ...m, isMonitor: true, isUp: m.reachable }));
  const nodes = (status?.nodes ?? []).map((n) => ({ ...n, isMonitor: false, isUp: Boolean(n.activity) }));
  const processes = isDirect ? [...monitors, ...nodes] : [];
  const server = processes.find((p) => p.name === status.server.name && p.isMonitor === status.server.isMonitor);

  // Unchanged elements are kept, because they may have the focus, a selection or the first half of a click.
  const parts = rejection
    ? [`${location.host} cannot report the cluster status: ${rejection}.`]
    : describeSilence(server, monitors.length);
  renderList(byId("lost-text"), parts, JSON.stringify, (part) => ({
    node: part.command ? el("code", {}, part.command) : el("span", {}, part),
  }));

  // The page may not contact other hosts, so it relies on the last status. The server's whole machine may be down.
  const isNearServer = (p) => Number(hostOf(p.address) === hostOf(server?.address ?? location.host));
  const others = processes.filter((p) => p !== server && p.isUp).sort((a, b) => isNearServer(a) - isNearServer(b));
  byId("lost-links").hidden = others.length === 0;
  renderList(byId("lost-links").lastElementChild, others, (p) => p.address, newLink);

  byId("lost").hidden = false;
  document.body.classList.add("lost");
}

export function hideOutage() {
  byId("lost").hidden = true;
  document.body.classList.remove("lost");
}

function newLink({ name, address }) {
  const link = el("a", {}, name);
  return {
    node: el("span", {}, " ", link),
    update: () => setAttribute(link, "href", `${location.protocol}//${address}/${location.hash}`),
  };
}

const hostOf = (address) => address.replace(/:\d+$/, "");

function describeSilence(server, monitorCount) {
  if (!server) return [`${location.host} is not responding.`];

  const kind = server.isMonitor ? "monitor" : "node";
  return [
    `The ${kind} ${server.name} is down, or unreachable from this browser. `,
    server.isMonitor && monitorCount === 1 ? "No failover is possible without it. " : "",
    `Start it again on ${hostOf(server.address)}, with `,
    { command: `systemctl start understudy-${kind}` },
    " if it is installed from the package.",
  ];
}
