import { freeze, kill, maintenance } from "./admin.js";
import { chart } from "./chart.js";
import { attribute, el, lines, list, row, text } from "./dom.js";
import { isRunningAsyncStandby, p99, rate } from "./meter.js";
import { duration } from "./times.js";

const section = document.getElementById("nodes");
const table = section.querySelector("table");

// roleName returns the display name of a role in the view.
export const roleName = (role) => ({ async: "async standby" })[role] ?? role;

// showNodes shows the node table.
export function showNodes(view, meter) {
  table.hidden = view.nodes.length === 0;
  text(document.getElementById("nodes-note"), table.hidden ? "No nodes to show. Nodes are visible only to users who may read all maps." : "The heartbeat charts cover the time since this page was opened, up to one minute.");
  list(table.tBodies[0], view.nodes, (n) => n.name, () => newRow(view.can_administer, meter));

  // The samples fill the whole width, because empty space would look like missed heartbeats.
  for (const canvas of table.querySelectorAll("canvas")) {
    const { heartbeats } = meter.node(canvas.dataset.node);
    chart(canvas, heartbeats, heartbeats.length, 1);
  }
}

function newRow(isAdmin, meter) {
  const [name, state, primaries, replicas, lastSeen, lag, lagTime, requests, latency] = Array.from({ length: 9 }, () => el("span"));
  const canvas = el("canvas", { "aria-hidden": "true" });
  state.className = "sign";
  let node;
  const actions = {
    maintenance: el("button", { type: "button", click: () => maintenance(node) }),
    freeze: el("button", { type: "button", click: () => freeze(node) }, "Freeze"),
    kill: el("button", { type: "button", click: () => kill(node) }, "Kill"),
  };
  const tr = row(table, lines(name), lines(state), el("div", {}, canvas, el("small", {}, lastSeen)), primaries, replicas, el("div", {}, lag, el("small", {}, lagTime)), requests, latency, isAdmin ? el("span", {}, ...Object.values(actions)) : "");
  return {
    node: tr,
    update: (n) => {
      node = n;
      attribute(tr, "data-health", n.health);
      attribute(canvas, "data-node", n.name);
      text(name, n.name);
      text(state, [roleName(n.role), n.activity, n.vip && `VIP ${n.vip}`].filter(Boolean).join(", "));
      text(primaries, String(n.primaries));
      text(replicas, String(n.replicas));
      if (isRunningAsyncStandby(n)) text(lastSeen, `under ${n.heartbeat_timeout_ms / 1000} s ago`);
      else text(lastSeen, n.heartbeat_age_ms < 0 ? "none yet" : n.heartbeat_age_ms < 1000 ? "under 1 s ago" : `last ${duration(n.heartbeat_age_ms)} ago`);
      text(lag, `${n.lag_records.toLocaleString("en")} ${n.lag_records === 1 ? "write" : "writes"}`);
      text(lagTime, n.lag_ms ? `${n.lag_ms.toLocaleString("en")} ms` : "");
      text(requests, rate(meter.node(n.name)));
      text(latency, p99(meter.node(n.name)));
      text(actions.maintenance, n.maintenance ? "End maintenance" : "Maintenance");
      actions.freeze.hidden = actions.kill.hidden = !n.allow_kill;
      actions.freeze.disabled = actions.kill.disabled = n.health === "failure";
      for (const button of Object.values(actions)) attribute(button, "aria-label", `${button.textContent}: ${n.name}`);
    },
  };
}
