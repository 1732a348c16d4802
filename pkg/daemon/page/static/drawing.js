import { attribute, el, list, shape, text } from "./dom.js";
import { layout } from "./layout.js";
import { kill } from "./orders.js";
import { duration } from "./times.js";

const byId = (id) => document.getElementById(id);
const drawing = byId("drawing"), invitation = byId("invitation");
const mostNodes = 9, mostMonitors = 5; // boxes
const mostMoving = 9; // lines of writes that are animated
const heart = "M0 5C-9-1-4-8 0-3C4-8 9-1 0 5Z", cross = "M-5-5L5 5M5-5L-5 5";

let last, victim;
new ResizeObserver(() => last && showDrawing(...last)).observe(drawing);
invitation.querySelector("button").addEventListener("click", () => kill(victim));

// showDrawing draws the monitors, the bucket and the nodes, with the heartbeats and the writes between them.
export function showDrawing(view, meter) {
  last = [view, meter];
  showInvitation(view);
  const nodes = atMost(mostNodes, "nodes", view.nodes.length > 0 ? view.nodes.map(nodeBox) : boxesOfMaps(view.maps));
  const monitors = atMost(mostMonitors, "monitors", view.monitors.map((m) => monitorBox(m, view.monitors.length)));
  const places = layout(drawing.clientWidth, drawing.clientHeight, monitors.length, Math.max(1, nodes.length), Boolean(view.bucket));
  drawing.classList.toggle("stacked", Boolean(places.stacked));

  const boxes = [...monitors.map((m, i) => ({ ...m, ...places.monitors[i] })), ...nodes.map((n, i) => ({ ...n, ...places.nodes[i] }))];
  if (view.bucket) boxes.push({ ...bucketBox(view.bucket), ...places.bucket });
  if (places.clients && nodes.length > 0) boxes.push({ kind: "clients", name: "Clients", ...places.clients });
  list(byId("boxes"), boxes, (b) => `${b.kind} ${b.name}`, newBox);
  showMarks(view.maps, boxes);

  const wires = [...heartbeats(places, monitors, nodes), ...votes(places, view), ...writes(places, nodes, view, meter)];
  list(byId("wires"), wires, (w) => w.key, newWire);
}

// showInvitation offers to kill a primary, if another node would take over.
function showInvitation({ nodes, maps, may_order }) {
  invitation.hidden = !may_order || !nodes.some((n) => n.allow_kill);
  const map = maps.find((m) => m.serving && m.next);
  victim = nodes.find((n) => n.name === map?.primary && n.allow_kill);
  invitation.querySelector("button").disabled = !victim;
  text(invitation.querySelector("button"), nodes.filter((n) => n.primaries > 0).length > 1 ? "Kill a primary" : "Kill the primary");
}

function nodeBox(n) {
  const gone = !n.doing;
  const doing = !gone ? n.doing : n.primaries > 0 ? "was primary" : n.age_ms < 1000 ? "" : `for ${duration(n.age_ms)}`;
  return { kind: "node", name: n.name, role: n.role, doing, health: n.health, gone, sources: n.sources ?? [], late: n.copies === 0 };
}

// boxesOfMaps returns the nodes as far as the maps name them. A user who may read only one map sees no more.
function boxesOfMaps(maps) {
  return [...new Set(maps.flatMap((m) => m.in_sync))].sort().map((name) => {
    const own = maps.find((m) => m.primary === name);
    const sources = maps.filter((m) => m.serving && m.primary !== name && m.in_sync.includes(name)).map((m) => m.primary);
    if (!own) return { kind: "node", name, role: "standby", doing: "in sync", health: "well", sources };
    return { kind: "node", name, role: "primary", doing: own.serving ? "serving" : "not serving", health: own.serving ? "well" : "failure", sources };
  });
}

function monitorBox(m, count) {
  const role = !m.reachable ? "silent monitor" : m.leader && count > 1 ? "monitor, leads" : "monitor";
  return { kind: "monitor", name: m.name.replace(/^the monitor at /, ""), role, health: m.reachable ? "well" : "failure", gone: !m.reachable };
}

function bucketBox({ name, reachable, in_sync = ["empty"] }) {
  return { kind: "bucket", name, role: reachable ? `bucket: ${in_sync.join(", ")}` : "silent bucket", health: reachable ? "well" : "failure", gone: !reachable };
}

// atMost leaves out the machines that matter least, if there are too many. One box then stands for them.
function atMost(count, plural, boxes) {
  if (boxes.length <= count) return boxes;
  const weight = (b) => (b.gone ? 4 : /primary|leads/.test(b.role) ? 3 : b.health !== "well" ? 2 : b.role === "standby" ? 1 : 0);
  const shown = new Set([...boxes].sort((a, b) => weight(b) - weight(a)).slice(0, count - 1));
  const rest = { kind: boxes[0].kind, name: `${boxes.length - shown.size} more`, role: plural, health: "old", rest: true, sources: [] };
  return [...boxes.filter((b) => shown.has(b)), rest];
}

function place(node, { x, y, w, h }) {
  Object.assign(node.style, { left: `${x}px`, top: `${y}px`, width: `${w}px`, height: `${h}px` });
}

// A long name is cut in the middle, because the names of one cluster mostly differ at the end.
function newBox({ kind, name }) {
  const [role, doing] = [el("span", { class: "role" }), el("span", { class: "doing" })];
  const long = name.length > 8, parts = long ? [name.slice(0, -3), name.slice(-3)] : [name];
  const label = el("span", { class: long ? "name long" : "name" }, ...parts.map((part) => el("span", {}, part)));
  const node = el("li", { class: kind, title: name, "data-name": name }, label, role, doing);
  return {
    node,
    update: (box) => {
      place(node, box);
      attribute(node, "data-health", box.health ?? "well");
      attribute(node, "data-role", box.role ?? "");
      node.classList.toggle("gone", Boolean(box.gone));
      text(role, box.role ?? "");
      text(doing, box.doing ?? "");
    },
  };
}

// showMarks puts a mark on each primary. A mark belongs to the first map of its node, so it moves with that map.
function showMarks(maps, boxes) {
  const marks = boxes.filter((b) => b.kind === "node").flatMap((box) => {
    const map = maps.find((m) => m.primary === box.name);
    return map ? [{ box, map: map.name }] : [];
  });
  // The marks stay in one order: an element that is inserted again would jump instead of moving.
  list(byId("marks"), marks.sort((a, b) => a.map.localeCompare(b.map)), (m) => m.map, () => {
    const node = el("span", {}, "primary");
    return {
      node,
      update: ({ box }) => {
        const role = byId("boxes").querySelector(`.node[data-name="${CSS.escape(box.name)}"] .role`);
        place(node, { x: box.x + role.parentNode.clientLeft + role.offsetLeft, y: box.y + role.parentNode.clientTop + role.offsetTop, w: role.offsetWidth, h: role.offsetHeight });
        node.classList.toggle("gone", Boolean(box.gone));
      },
    };
  });
}

// heartbeats returns the lines from the nodes to the monitors. A cross takes the place of a heart where none arrives.
function heartbeats(places, monitors, nodes) {
  if (monitors.length === 0 || nodes.length === 0) return [];
  const running = (boxes) => boxes.flatMap((b, i) => (b.gone ? [] : [i]));
  const heard = running(monitors).length > 0 && running(nodes).length > 0;
  return [
    { key: "rail", d: places.rail([...monitors.keys()], [...nodes.keys()]), class: "broken" },
    ...(heard ? [{ key: "beats", d: places.rail(running(monitors), running(nodes)), class: "beat" }] : []),
    ...monitors.map((m, i) => ({ key: `monitor ${m.name}`, d: places.toMonitor(i), class: heard && !m.gone ? "beat" : "broken" })),
    ...nodes.flatMap((n, i) => {
      const { path, x, y } = places.heartbeat(i), beats = heard && !n.gone;
      const line = { key: `beat ${n.name}`, d: path, class: beats ? "beat" : "broken" };
      return n.rest ? [line] : [line, { key: `heart ${n.name}`, d: beats ? heart : cross, x, y, class: beats ? "heart" : "cross" }];
    }),
    { key: "beat label", label: heard ? "heartbeats" : "no heartbeats", ...places.heartbeatLabel },
  ];
}

// votes returns a line from each monitor to the bucket. It has a cross if the monitor could not get the bucket's vote.
function votes(places, { bucket, monitors }) {
  if (!bucket) return [];
  return monitors.flatMap((m, i) => {
    const { path, x, y } = places.toBucket(i), usable = m.reachable && !m.lacks_bucket;
    const line = { key: `vote ${m.name}`, d: path, class: usable ? "vote" : "broken" };
    return usable ? [line] : [line, { key: `no vote ${m.name}`, d: cross, x, y, class: "cross" }];
  });
}

// writes returns the lines to each node from those that send it writes, and from the clients to the primaries.
function writes(places, nodes, view, meter) {
  const index = (name) => nodes.findIndex((n) => n.name === name);
  const writing = view.maps.some((m) => meter.writes(m.name) > 0);
  const links = nodes.flatMap((n, to) => n.sources.map(index).filter((from) => from >= 0).map((from) => ({ from, to, late: n.late })));
  const wires = links.flatMap(({ from, to, late }, i) =>
    arrow(`writes ${from} ${to}`, places.writes(from, to), late ? "writes late" : "writes", writing && i < mostMoving));
  if (links.length > 0) {
    const ends = links.flatMap((l) => [l.from, l.to]).sort((a, b) => a - b);
    wires.push({ key: "writes label", label: "writes", ...places.writesLabel(ends) });
  }
  if (!places.clients) return wires;
  const serving = new Set(view.maps.filter((m) => m.serving).map((m) => index(m.primary)).filter((i) => i >= 0));
  return [...wires, ...[...serving].flatMap((to) => arrow(`requests ${to}`, places.requests(to), "writes", writing || meter.total.rate > 0))];
}

// arrow returns a line with a head at its end, and with dots that move along it. The path has only M, H and V.
function arrow(key, d, kind, moving) {
  let [x, y] = d.match(/^M([\d.]+) ([\d.]+)/).slice(1).map(Number), turn = 0;
  for (const [, axis, to] of d.matchAll(/([HV])([\d.]+)/g)) {
    if (axis === "H") [turn, x] = [to > x ? 0 : 180, Number(to)];
    else [turn, y] = [to > y ? 90 : -90, Number(to)];
  }
  return [{ key, d, class: kind }, { key: `${key} head`, d: "M1 0L-9-5.5V5.5Z", x, y, turn, class: "head" }, ...(moving ? [{ key: `${key} dots`, d, class: "dots" }] : [])];
}

function newWire({ label }) {
  const node = shape(label ? "text" : "path", {});
  return {
    node,
    update: ({ d, label, x = 0, y = 0, turn = 0, class: kind = "" }) => {
      if (label) text(node, label);
      else attribute(node, "d", d);
      attribute(node, "class", kind);
      attribute(node, "transform", `translate(${x} ${y}) rotate(${turn})`);
    },
  };
}
