import { chart } from "./chart.js";
import { attribute, el, lines, list, row, text } from "./dom.js";
import { isRunningFollower, minute, rate, within } from "./meter.js";
import { freeze, kill, maintenance } from "./orders.js";
import { duration } from "./times.js";

const section = document.getElementById("nodes");
const table = section.querySelector("table");

// showNodes shows the table of the nodes. measured tells that the meter has new numbers.
export function showNodes(view, meter, measured) {
  section.hidden = view.nodes.length === 0;
  list(table.tBodies[0], view.nodes, (n) => n.name, () => newRow(view.may_order, meter));
  if (measured) {
    for (const canvas of table.querySelectorAll("canvas")) chart(canvas, meter.node(canvas.dataset.node).heartbeats, minute, 1);
  }
}

function newRow(mayOrder, meter) {
  const [name, state, primaries, copies, heard, lag, late, requests, latency] = Array.from({ length: 9 }, () => el("span"));
  const canvas = el("canvas", { "aria-hidden": "true" });
  state.className = "sign";
  let node;
  const orders = {
    care: el("button", { type: "button", click: () => maintenance(node) }),
    freeze: el("button", { type: "button", click: () => freeze(node) }, "Freeze"),
    kill: el("button", { type: "button", click: () => kill(node) }, "Kill"),
  };
  const tr = row(table, lines(name), lines(state), el("div", {}, canvas, el("small", {}, heard)), primaries, copies, el("div", {}, lag, el("small", {}, late)), requests, latency, mayOrder ? el("span", {}, ...Object.values(orders)) : "");
  return {
    node: tr,
    update: (n) => {
      node = n;
      attribute(tr, "data-health", n.health);
      attribute(canvas, "data-node", n.name);
      text(name, n.name);
      text(state, [n.role, n.doing, n.virtual_address && `has ${n.virtual_address}`].filter(Boolean).join(", "));
      text(primaries, String(n.primaries));
      text(copies, String(n.copies));
      if (isRunningFollower(n)) text(heard, `heard within ${n.silence_ms / 1000} s`);
      else text(heard, n.age_ms < 0 ? "none yet" : n.age_ms < 1000 ? "heard within a second" : `last heard ${duration(n.age_ms)} ago`);
      text(lag, `${n.lag_records.toLocaleString("en")} ${n.lag_records === 1 ? "write" : "writes"}`);
      text(late, n.lag_ms ? `${n.lag_ms.toLocaleString("en")} ms` : "");
      text(requests, rate(meter.node(n.name)));
      text(latency, within(meter.node(n.name)));
      text(orders.care, n.maintenance ? "End maintenance" : "Maintenance");
      orders.freeze.hidden = orders.kill.hidden = !n.allow_kill;
      orders.freeze.disabled = orders.kill.disabled = n.health === "failure";
      for (const button of Object.values(orders)) attribute(button, "aria-label", `${button.textContent}: ${n.name}`);
    },
  };
}
