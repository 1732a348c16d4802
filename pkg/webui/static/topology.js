import { kill } from "./admin.js";
import { el, nameLabel, renderList, setAttribute, setDisabled, setText, svgEl } from "./dom.js";
import { centerX, layout, minWidth, row } from "./layout.js";
import { groupByMachine, layoutMachines } from "./machines.js";
import { roleName } from "./nodes.js";
import { newProxies, proxiesBox, trackProxies } from "./proxies.js";
import { formatAge } from "./time.js";

const byId = (id) => document.getElementById(id);
const diagram = byId("drawing");
const killPrompt = byId("invitation");
const maxNodes = 9;
const maxMonitors = 5; // boxes
const maxAnimated = 9; // arrows of one kind
const processesHeight = 380; // of the diagram without machines, below the proxies
const heart = "M0 5C-9-1-4-8 0-3C4-8 9-1 0 5Z";
const cross = "M-5-5L5 5M5-5L-5 5";
const arrowhead = "M1 0L-9-5.5V5.5Z";

let lastArgs;
let killTarget;

// The list has the diagram's width, but not its height, which rendering may change.
new ResizeObserver(() => lastArgs && renderTopology(...lastArgs)).observe(byId("boxes"));
killPrompt.querySelector("button").addEventListener("click", () => kill(killTarget));

// renderTopology draws the clients, proxies, monitors, witness and nodes, with the requests, heartbeats and writes
// between them.
export function renderTopology(status, meter) {
  lastArgs = [status, meter];
  renderKillPrompt(status);

  const proxies = trackProxies(status.nodes);
  const nodes = limitBoxes(
    maxNodes,
    "nodes",
    status.nodes.length > 0 ? status.nodes.map((n) => nodeBox(n, proxies.get(n.name))) : boxesOfMaps(status.maps),
  );
  const monitors = limitBoxes(
    maxMonitors,
    "monitors",
    status.monitors.map((m) => monitorBox(m, status.monitors.length)),
  );
  const machines = groupByMachine(nodes, monitors);
  const writing = status.maps.some((m) => meter.writes(m.name) > 0);

  const { boxes, edges } =
    machines.length > 0
      ? arrangeMachines(machines, status, meter, writing)
      : arrangeProcesses(monitors, nodes, proxies, status, meter, writing);
  renderList(byId("boxes"), boxes, (b) => `${b.kind} ${b.name}`, newPlaced);
  renderList(byId("wires"), edges, (w) => w.key, newEdge);
}

// arrangeProcesses sizes the diagram for a row of monitors above the nodes, and returns its boxes and edges.
function arrangeProcesses(monitors, nodes, proxies, status, meter, writing) {
  const above = proxiesAboveClients(proxies);
  diagram.style.height = above ? `${processesHeight}px` : "";
  diagram.style.marginTop = above ? `${-above.y}px` : "";

  const geometry = layout(
    diagram.clientWidth,
    diagram.clientHeight,
    monitors.length,
    Math.max(1, nodes.length),
    Boolean(status.witness),
  );
  diagram.classList.toggle("stacked", Boolean(geometry.stacked));

  const boxes = [
    ...(above ? [above] : []),
    { kind: "clients", name: "Clients", ...geometry.clients },
    ...monitors.map((m, i) => ({ ...m, ...geometry.monitors[i] })),
    ...(status.witness ? [{ ...witnessBox(status.witness, geometry.witness), ...geometry.witness }] : []),
    ...nodes.map((n, i) => ({ ...n, ...geometry.nodes[i] })),
  ];
  const edges = [
    ...heartbeats(geometry, monitors, nodes),
    ...witnessLinks(geometry, status),
    ...requests(geometry, monitors, nodes, status.maps, meter, writing),
    ...writes(geometry, nodes, writing),
  ];
  if (above) {
    const path = [above.y + above.h, geometry.clients.y].map((y) => [centerX(above), y]);
    edges.push(line("proxies", path, above.isServing ? "request" : "idle"));
  }

  return { boxes, edges };
}

// proxiesAboveClients returns one box for the proxies of all nodes, if there are any. It lies in the diagram's top
// margin, so that the other boxes need not move for it.
function proxiesAboveClients(byNode) {
  const proxies = [...byNode].flatMap(([node, own]) =>
    own.map((p) => ({ ...p, name: byNode.size > 1 ? `${p.name} on ${node}` : p.name })),
  );
  if (proxies.length === 0) return undefined;

  const width = Math.max(diagram.clientWidth, minWidth);
  const [{ x, w }] = row(width, 1, Math.min(width, 320), 0, 0, 0);
  const box = proxiesBox("all", proxies, [], w);
  return { ...box, x, y: -box.h - 10 };
}

// arrangeMachines sizes the diagram for a frame per machine, and returns its boxes and edges. It omits the heartbeats
// and the routes through monitors, which would connect every machine with every other.
function arrangeMachines(machines, status, meter, writing) {
  const geometry = layoutMachines(diagram.clientWidth, machines, status.witness && bucketBox(status.witness));
  diagram.style.height = `${geometry.height}px`;
  diagram.style.marginTop = "";
  diagram.classList.remove("stacked");

  const { boxes, nodes, tiebreaker } = geometry;
  const links = geometry.linked.flatMap((machine) => {
    const name = machine.processes.find((p) => p.kind === "monitor")?.name;
    const monitor = status.monitors.find((m) => m.name === name);
    if (status.witness && !monitor) return [];

    // Two machines that are unreachable from here may still reach each other, and form the quorum.
    const isReachable = monitor ? monitor.reachable : !machine.state;
    if (!isReachable && tiebreaker.state) return [];

    const usable = status.witness ? canUseWitness(monitor, status) : isReachable && !tiebreaker.state;
    return tiebreakerLink(machine.name, geometry.toTiebreaker(machine), usable);
  });

  const served = status.maps.filter((m) => m.serving);
  const routes = (geometry.hasProxies ? routesFromProxies : routesFromClients)(geometry, served, meter);
  return { boxes, edges: [...links, ...routes, ...writes(geometry, nodes, writing)] };
}

// routesFromClients returns the arrows to the primaries of the served maps, and to other nodes that serve reads.
function routesFromClients(geometry, served, meter) {
  return running(geometry.nodes).flatMap((to) => {
    const { name } = geometry.nodes[to];
    const used = served.length > 0 && ["direct", "monitor"].some((path) => meter.isInUse(name, path));
    if (!used && !served.some((m) => m.primary === name)) return [];
    return arrow(`request ${name}`, geometry.request(to), used ? "request" : "idle", used);
  });
}

// routesFromProxies returns the arrows from each machine's proxies to the primaries of the served maps. An arrow is
// dashed unless one of its proxies is known to serve. Nodes do not report where a request came from, so all solid
// arrows to a node are animated alike.
function routesFromProxies({ frames, nodes, proxied }, served, meter) {
  const primaries = running(nodes).filter((i) => served.some((m) => m.primary === nodes[i].name));
  const sources = frames.filter((f) => !f.state && f.proxies?.rows.length > 0).map((f) => f.proxies);
  const isCrowded = sources.length * primaries.length > maxAnimated;

  // Routes share segments, so the solid ones are drawn last.
  sources.sort((a, b) => Number(a.isServing) - Number(b.isServing));
  return sources.flatMap((from) =>
    primaries.flatMap((to) => {
      const isAnimated = from.isServing && !isCrowded && meter.isInUse(nodes[to].name, "direct");
      return arrow(`proxies ${from.name} ${to}`, proxied(from, to), from.isServing ? "request" : "idle", isAnimated);
    }),
  );
}

// renderKillPrompt offers to kill a primary, if another node would take over.
function renderKillPrompt({ nodes, maps, can_administer }) {
  killPrompt.hidden = !can_administer || !nodes.some((n) => n.allow_kill);
  const map = maps.find((m) => m.serving && m.candidate);
  killTarget = nodes.find((n) => n.name === map?.primary && n.allow_kill);
  setDisabled(killPrompt.querySelector("button"), !killTarget);
  setText(
    killPrompt.querySelector("button"),
    nodes.filter((n) => n.primaries > 0).length > 1 ? "Kill a primary" : "Kill the primary",
  );
}

function nodeBox(n, proxies) {
  const down = !n.activity;
  let activity = n.activity;
  if (n.role === "unreachable") activity = "from here";
  else if (down && n.primaries > 0) activity = "was primary";
  else if (down && n.heartbeat_age_ms >= 1000) activity = `for ${formatAge(n.heartbeat_age_ms)}`;

  return {
    kind: "node",
    name: n.name,
    address: n.address,
    role: n.role,
    activity,
    health: n.health,
    down,
    sources: n.sources ?? [],
    async: n.replicas === 0,
    proxies,
  };
}

// boxesOfMaps returns the nodes that the maps list, which is all that a user with access to one map may see.
function boxesOfMaps(maps) {
  return [...new Set(maps.flatMap((m) => m.in_sync))].sort().map((name) => {
    const own = maps.find((m) => m.primary === name);
    const sources = maps
      .filter((m) => m.serving && m.primary !== name && m.in_sync.includes(name))
      .map((m) => m.primary);
    if (!own) return { kind: "node", name, role: "standby", activity: "in sync", health: "healthy", sources };

    return {
      kind: "node",
      name,
      role: "primary",
      activity: own.serving ? "serving" : "not serving",
      health: own.serving ? "healthy" : "failure",
      sources,
    };
  });
}

function monitorBox(m, count) {
  const role = m.leader && count > 1 ? "leader" : "monitor";

  return {
    kind: "monitor",
    name: m.name,
    address: m.address,
    role: m.reachable ? role : "unreachable",
    health: m.reachable ? "healthy" : "failure",
    down: !m.reachable,
  };
}

function witnessBox({ reachable, in_sync = ["empty"] }, { w }) {
  const role = w < 150 ? "tiebreaker" : `tiebreaker: ${in_sync.join(", ")}`;

  return {
    kind: "witness",
    name: "bucket",
    role: reachable ? role : "unreachable",
    health: reachable ? "healthy" : "failure",
    down: !reachable,
  };
}

// bucketBox returns the witness's box among machines, where it must not be mistaken for one.
function bucketBox({ reachable, in_sync: inSync = [] }) {
  const role = inSync.length === 1 ? `held by ${inSync[0]}` : "reachable";

  return {
    kind: "witness",
    name: "Tiebreaker bucket",
    role: reachable ? role : "unreachable",
    health: reachable ? "healthy" : "failure",
    down: !reachable,
  };
}

function importance(box) {
  if (box.down) return 4;
  if (["primary", "leader"].includes(box.role)) return 3;
  if (box.health !== "healthy") return 2;
  return box.role === "standby" ? 1 : 0;
}

// limitBoxes returns at most count boxes. If there are more, one box summarizes the least important ones.
function limitBoxes(count, plural, boxes) {
  if (boxes.length <= count) return boxes;

  const shown = new Set([...boxes].sort((a, b) => importance(b) - importance(a)).slice(0, count - 1));
  const rest = {
    kind: boxes[0].kind,
    name: `${boxes.length - shown.size} more`,
    role: plural,
    health: "old",
    rest: true,
    sources: [],
  };
  return [...boxes.filter((b) => shown.has(b)), rest];
}

// newPlaced creates the element for any kind of box, and keeps it at the box's position.
function newPlaced(first) {
  const create = { machine: newMachine, proxies: newProxies }[first.kind] ?? newBox;
  const { node, update } = create(first);

  return {
    node,
    update: (box) => {
      place(node, box);
      update(box);
    },
  };
}

// newBox creates the element of a box. All its text is in normal flow, so no resize can make the parts overlap.
function newBox({ kind, name }) {
  const [role, activity] = [el("span", { class: "role" }), el("span", { class: "activity" })];
  const node = el("li", { class: kind, title: name }, nameLabel(name), role, activity);

  return {
    node,
    update: (box) => {
      setAttribute(node, "data-health", box.health ?? "healthy");
      setAttribute(node, "data-role", box.role ?? "");
      node.classList.toggle("gone", Boolean(box.down));

      setText(role, roleName(box.role ?? ""));
      setText(activity, box.activity ?? "");
    },
  };
}

// newMachine creates the frame behind the boxes of a machine's processes.
function newMachine({ name }) {
  const title = el("span", { class: "title" });
  const node = el("li", { class: "machine" }, title, el("span", { class: "address" }, name));

  return {
    node,
    update: (machine) => {
      node.classList.toggle("gone", Boolean(machine.state));

      const titles = machine.isTiebreaker
        ? { "": "Tiebreaker machine", unreachable: "Tiebreaker unreachable" }
        : { "": "Machine", down: "Not responding", unreachable: "Unreachable" };
      setText(title, titles[machine.state]);
    },
  };
}

function place(node, { x, y, w, h }) {
  Object.assign(node.style, { left: `${x}px`, top: `${y}px`, width: `${w}px`, height: `${h}px` });
}

// running returns the indexes of the boxes whose processes are reachable.
const running = (boxes) => boxes.flatMap((b, i) => (b.down ? [] : [i]));

// heartbeats returns the lines from the nodes to the monitors. A cross replaces the heart of an unresponsive node.
function heartbeats(geometry, monitors, nodes) {
  if (monitors.length === 0 || nodes.length === 0) return [];

  const flowing = running(monitors).length > 0 && running(nodes).length > 0;
  return [
    line("rail", geometry.rail([...monitors.keys()], [...nodes.keys()]), "broken"),
    ...(flowing ? [line("beats", geometry.rail(running(monitors), running(nodes)), "beat")] : []),
    ...monitors.map((m, i) => line(`monitor ${m.name}`, geometry.toMonitor(i), flowing && !m.down ? "beat" : "broken")),
    ...nodes.flatMap((n, i) => {
      const { path, x, y } = geometry.heartbeat(i);
      const beats = flowing && !n.down;
      const edge = line(`beat ${n.name}`, path, beats ? "beat" : "broken");
      return n.rest
        ? [edge]
        : [edge, { key: `heart ${n.name}`, d: beats ? heart : cross, x, y, class: beats ? "heart" : "cross" }];
    }),
    { key: "heartbeats label", label: "heartbeats", ...geometry.heartbeatLabel },
  ];
}

// witnessLinks returns a line from each monitor to the witness, with a cross if the monitor cannot acquire it.
function witnessLinks(geometry, status) {
  if (!status.witness) return [];
  return status.monitors.flatMap((m, i) => tiebreakerLink(m.name, geometry.toWitness(i), canUseWitness(m, status)));
}

function canUseWitness(monitor, { witness, lacks_quorum: lacksQuorum }) {
  const holdsWitness = lacksQuorum && witness.reachable && witness.in_sync?.join() === monitor.name;
  return monitor.reachable ? !monitor.witness_unavailable : holdsWitness;
}

function tiebreakerLink(from, { path, x, y }, usable) {
  const edge = line(`tiebreaker ${from}`, path, usable ? "vote" : "broken");
  return usable ? [edge] : [edge, { key: `no tiebreaker ${from}`, d: cross, x, y, class: "cross" }];
}

// requests returns the routes from the clients to the serving primaries, and to other nodes that serve reads. Routes
// in use are solid and animated, and idle ones are dashed. Nodes do not report which monitor forwarded a request, so
// all running monitors are drawn alike.
function requests(geometry, monitors, nodes, maps, meter, writing) {
  const isPrimary = (i) => maps.some((m) => m.serving && m.primary === nodes[i].name);
  const routesOn = (path) =>
    running(nodes)
      .map((to) => ({ to, used: maps.some((m) => m.serving) && meter.isInUse(nodes[to].name, path) }))
      .filter(({ to, used }) => used || isPrimary(to));

  const arrows = [];
  const labels = new Map(); // at most one label per side
  const isRestricted = monitors.length === 0; // the user may see neither monitors nor request counts

  for (const { to, used } of routesOn("direct")) {
    const { path, label, side } = geometry.direct(to);
    arrows.push({ key: `direct ${to}`, path, used: isRestricted ? writing : used });

    const names = ["direct: local proxies, Go library", "local proxies, library", "direct"];
    const name = isRestricted ? "requests" : names.find((n) => n.length * 6.5 < label.width);
    if (name && !labels.has(side)) {
      labels.set(side, { key: `direct label ${side}`, label: name, x: label.x, y: label.y });
    }
  }

  const forwarded = routesOn("monitor");
  const crowded = running(monitors).length * forwarded.length > maxAnimated;
  for (const from of running(monitors)) {
    arrows.push({ key: `clients ${from}`, path: geometry.toProxy(from), used: forwarded.some((r) => r.used) });
    for (const { to, used } of forwarded) {
      arrows.push({ key: `proxy ${from} ${to}`, path: geometry.proxied(from, to), used, still: crowded });
    }
  }

  // Routes share segments, so those in use are drawn last.
  arrows.sort((a, b) => Number(a.used) - Number(b.used));
  const edges = arrows.flatMap((a) => arrow(a.key, a.path, a.used ? "request" : "idle", a.used && !a.still));
  return [...edges, ...labels.values()];
}

// writes returns the replication arrows to each node from its upstream nodes.
function writes(geometry, nodes, writing) {
  const index = (name) => nodes.findIndex((n) => n.name === name);
  const links = nodes.flatMap((n, to) =>
    n.sources
      .map(index)
      .filter((from) => from >= 0)
      .map((from) => ({ from, to, async: n.async })),
  );
  if (links.length === 0) return [];

  const ends = links.flatMap((l) => [l.from, l.to]).sort((a, b) => a - b);
  return [
    ...links.flatMap(({ from, to, async }, i) =>
      arrow(
        `writes ${from} ${to}`,
        geometry.writes(from, to),
        async ? "writes async" : "writes",
        writing && i < maxAnimated,
      ),
    ),
    { key: "writes label", label: "writes", ...geometry.writesLabel(ends) },
  ];
}

const line = (key, path, kind) => ({ key, d: `M${path.map((point) => point.join(" ")).join("L")}`, class: kind });

// arrow returns a line with an arrowhead and, if animated, dots that move along it.
function arrow(key, path, kind, animated) {
  const [[fromX, fromY], [x, y]] = path.slice(-2);
  const turn = (Math.atan2(y - fromY, x - fromX) * 180) / Math.PI;
  const head = { key: `${key} head`, d: arrowhead, x, y, turn, class: `head ${kind}` };
  return [line(key, path, kind), head, ...(animated ? [line(`${key} dots`, path, `dots ${kind}`)] : [])];
}

function newEdge({ label }) {
  const node = svgEl(label ? "text" : "path", {});

  return {
    node,
    update: ({ d, label, x = 0, y = 0, turn = 0, class: kind = "" }) => {
      if (label) setText(node, label);
      else setAttribute(node, "d", d);
      setAttribute(node, "class", kind);
      setAttribute(node, "transform", `translate(${x} ${y}) rotate(${turn})`);
    },
  };
}
