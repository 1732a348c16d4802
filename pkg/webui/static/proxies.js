// This module decides which proxies the diagram lists, and renders the box that lists them.

import { el, nameLabel, renderList, setAttribute, setText } from "./dom.js";

const maxRows = 10;

// The sizes of a box's text, which state.css sets.
const titleHeight = 30; // including the box's padding and border
const lineHeight = 19;
const minWideWidth = 230; // for a name and a state on one line

let lastReported = new Map(); // by node name

// trackProxies returns the proxies of each node, by its name. A node that is down reports none, so it keeps its last
// ones in an unknown state. Otherwise their box would shrink, and a failover would move the boxes below it. For
// the same reason, hadFault outlasts the state: it decides which proxies get a row, and how tall that row is.
export function trackProxies(nodes) {
  const proxiesOf = ({ name, activity, proxies = [] }) => {
    if (activity || proxies.length > 0) return proxies.map((p) => ({ ...p, hadFault: p.health === "failure" }));
    return (lastReported.get(name) ?? []).map((p) => ({ ...p, state: "unknown", health: "" }));
  };

  lastReported = new Map(nodes.map((n) => [n.name, proxiesOf(n)]));
  return lastReported;
}

// proxiesBox returns a box of width w that lists proxies, without a position. nodes are the boxes of their nodes.
export function proxiesBox(name, proxies, nodes, w) {
  // In a narrow box, a fault gets a second line, and a sign stands for each other state.
  const isNarrow = w < minWideWidth;
  const rows = limitRows(proxies).map((r) => ({ ...r, showsState: !isNarrow || r.hadFault }));
  const lines = rows.length + (isNarrow ? rows.filter((r) => r.hadFault).length : 0);

  let title = "Proxies";
  if (rows.length === 0) title = nodes.every((n) => n.down) ? "Proxies unknown" : "No proxies";

  return {
    kind: "proxies",
    name,
    title,
    rows,
    isNarrow,
    isServing: proxies.some((p) => p.health === "healthy"),
    w,
    h: titleHeight + Math.max(1, lines) * lineHeight,
  };
}

// limitRows returns at most maxRows rows. If there are more proxies, the last row summarizes the rest, which includes
// a faulty proxy only if all other rows show one.
function limitRows(proxies) {
  if (proxies.length <= maxRows) return proxies;

  const rank = (p) => Number(p.health === "failure") + Number(p.hadFault);
  const rest = [...proxies].sort((a, b) => rank(b) - rank(a)).slice(maxRows - 1);

  const summary = { ...rest[0], name: `${rest.length} more` };
  const alike = rest.filter((p) => p.health === summary.health).length;
  if (summary.health === "failure") summary.state = `${alike} faulty`;
  else if (alike < rest.length) Object.assign(summary, { state: "some unknown", health: "" });

  return [...proxies.filter((p) => !rest.includes(p)), summary];
}

// newProxies creates the element of a box from proxiesBox.
export function newProxies() {
  const title = el("span", { class: "title" });
  const list = el("div");
  const node = el("li", { class: "proxies" }, title, list);

  return {
    node,
    update: (box) => {
      node.classList.toggle("narrow", box.isNarrow);
      node.classList.toggle(
        "faulty",
        box.rows.some((r) => r.health === "failure"),
      );
      setText(title, box.title);
      renderList(list, box.rows, (r) => r.name, newRow);
    },
  };
}

function newRow({ name }) {
  const state = el("span");
  const node = el("p", { class: "proxy" }, nameLabel(name), state);

  return {
    node,
    update: (proxy) => {
      setAttribute(node, "title", `${proxy.name}: ${proxy.state}`);
      setAttribute(node, "data-health", proxy.health);
      setText(state, proxy.state);
      state.classList.toggle("sr-only", !proxy.showsState);
    },
  };
}
