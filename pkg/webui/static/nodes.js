import { freeze, kill, maintenance } from "./admin.js";
import { drawBarChart } from "./chart.js";
import { el, renderList, setAttribute, setDisabled, setText, tableRow, textBlock } from "./dom.js";
import { formatRate, isRunningAsyncStandby, p99 } from "./meter.js";
import { formatAge } from "./time.js";

const section = document.getElementById("nodes");
const table = section.querySelector("table");

// roleName returns the display name of a role in the status.
export const roleName = (role) => ({ async: "async standby" })[role] ?? role;

// renderNodes shows the node table.
export function renderNodes(status, meter) {
  table.hidden = status.nodes.length === 0;
  setText(
    document.getElementById("nodes-note"),
    table.hidden
      ? "No nodes to show. Nodes are visible only to users who may read all maps."
      : "The heartbeat charts cover the time since this page was opened, up to one minute.",
  );
  renderList(
    table.tBodies[0],
    status.nodes,
    (n) => n.name,
    () => newRow(status.can_administer, meter),
  );

  // The samples fill the whole width, because empty space would look like missed heartbeats.
  for (const canvas of table.querySelectorAll("canvas")) {
    const { heartbeats } = meter.node(canvas.dataset.node);
    drawBarChart(canvas, heartbeats, heartbeats.length, 1);
  }
}

function heartbeatAge(n) {
  if (isRunningAsyncStandby(n)) return `under ${n.heartbeat_timeout_ms / 1000} s ago`;
  if (n.heartbeat_age_ms < 0) return "none yet";
  if (n.heartbeat_age_ms < 1000) return "under 1 s ago";
  return `last ${formatAge(n.heartbeat_age_ms)} ago`;
}

function newRow(isAdmin, meter) {
  const [name, state, primaries, replicas, lastSeen, lag, lagTime, requests, latency] = Array.from({ length: 9 }, () =>
    el("span"),
  );
  const canvas = el("canvas", { "aria-hidden": "true" });
  state.className = "sign";

  let node;
  const actions = {
    maintenance: el("button", { type: "button", click: () => maintenance(node) }),
    freeze: el("button", { type: "button", click: () => freeze(node) }, "Freeze"),
    kill: el("button", { type: "button", click: () => kill(node) }, "Kill"),
  };

  const tr = tableRow(
    table,
    textBlock(name),
    textBlock(state),
    el("div", {}, canvas, el("small", {}, lastSeen)),
    primaries,
    replicas,
    el("div", {}, lag, el("small", {}, lagTime)),
    requests,
    latency,
    isAdmin ? el("span", {}, ...Object.values(actions)) : "",
  );

  return {
    node: tr,
    update: (n) => {
      node = n;
      setAttribute(tr, "data-health", n.health);
      setAttribute(canvas, "data-node", n.name);

      setText(name, n.name);
      setText(state, [roleName(n.role), n.activity].filter(Boolean).join(", "));
      setText(primaries, String(n.primaries));
      setText(replicas, String(n.replicas));
      setText(lastSeen, heartbeatAge(n));
      setText(lag, `${n.lag_records.toLocaleString("en")} ${n.lag_records === 1 ? "write" : "writes"}`);
      setText(lagTime, n.lag_ms ? `${n.lag_ms.toLocaleString("en")} ms` : "");
      setText(requests, formatRate(meter.node(n.name)));
      setText(latency, p99(meter.node(n.name)));

      setText(actions.maintenance, n.maintenance ? "End maintenance" : "Maintenance");
      actions.freeze.hidden = actions.kill.hidden = !n.allow_kill;
      for (const button of [actions.freeze, actions.kill]) setDisabled(button, n.health === "failure");
      for (const button of Object.values(actions)) {
        setAttribute(button, "aria-label", `${button.textContent}: ${n.name}`);
      }
    },
  };
}
