// This module renders the banner that says why there is no status, and where to get one.

import { el, setText } from "./dom.js";
import { isDirect } from "./feed.js";

const byId = (id) => document.getElementById(id);

// renderOutage shows the banner. status is the last known one, if any. rejection is the server's reason, if it has responded.
export function renderOutage(status, rejection) {
  const monitors = (status?.monitors ?? []).map((m) => ({ ...m, isMonitor: true, isUp: m.reachable }));
  const nodes = (status?.nodes ?? []).map((n) => ({ ...n, isMonitor: false, isUp: Boolean(n.activity) }));
  const processes = isDirect ? [...monitors, ...nodes] : [];
  const server = processes.find((p) => p.name === status.server.name && p.isMonitor === status.server.isMonitor);

  if (rejection) setText(byId("lost-text"), `${location.host} cannot report the cluster status: ${rejection}.`);
  else byId("lost-text").replaceChildren(...describeSilence(server, monitors.length));

  // The page may not contact other hosts, so it relies on the last status. The server's whole machine may be down.
  const isNearServer = (p) => Number(hostOf(p.address) === hostOf(server?.address ?? location.host));
  const links = processes
    .filter((p) => p !== server && p.isUp)
    .sort((a, b) => isNearServer(a) - isNearServer(b))
    .flatMap((p) => [" ", el("a", { href: `${location.protocol}//${p.address}/${location.hash}` }, p.name)]);
  byId("lost-links").replaceChildren(...(links.length ? ["Open the web UI at:", ...links] : []));

  byId("lost").hidden = false;
  document.body.classList.add("lost");
}

export function hideOutage() {
  byId("lost").hidden = true;
  document.body.classList.remove("lost");
}

const hostOf = (address) => address.replace(/:\d+$/, "");

function describeSilence(server, monitorCount) {
  if (!server) return [`${location.host} is not responding.`];

  const kind = server.isMonitor ? "monitor" : "node";
  return [
    `The ${kind} ${server.name} is down, or unreachable from this browser. `,
    server.isMonitor && monitorCount === 1 ? "No failover is possible without it. " : "",
    `Start it again on ${hostOf(server.address)}, with `,
    el("code", {}, `systemctl start understudy-${kind}`),
    " if it is installed from the package.",
  ];
}
