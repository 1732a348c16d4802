// This module groups the diagram's boxes by machine, and computes the geometry of that picture. It does not touch the
// DOM. Boxes and paths are as in layout.js.
//
// The machines form two columns, with the clients above and the tiebreaker below. Writes run between the columns and
// requests outside them, so no line crosses another machine. No position depends on a role or on health, so a failover
// moves no box. If proxies are installed, they replace the clients: each machine lists its own above its processes.

import { centerX, centerY, minWidth, row, tip } from "./layout.js";
import { proxiesBox } from "./proxies.js";

const maxMachineWidth = 300;
const padding = 8; // around the boxes of a machine
const rowGap = 18;
const requestMargin = 16; // on both sides, for the requests to lower rows
const routeGap = 36; // below the proxies, for their requests
const titleHeight = 32;
const heights = { node: 84, monitor: 44 };

// The size of a character of an address, which state.css sets in a monospace font.
const charWidth = 8;
const lineHeight = 17;

// hostOf returns the host of a host:port. The usual names of the loopback interface count as one host.
function hostOf(address = "") {
  const host = address.replace(/:\d+$/, "").replace(/[[\]]/g, "").toLowerCase();
  return ["localhost", "::1"].includes(host) ? "127.0.0.1" : host;
}

// machineState returns "down" or "unreachable" if none of a machine's processes responds, and otherwise "". Only the
// monitors' verdict on a node justifies "down", because the fault may be on the side of the reporting process.
function machineState(processes) {
  const roles = processes.map((p) => p.role);
  if (!roles.every((role) => ["down", "unreachable", "unresponsive"].includes(role))) return "";
  return roles.includes("down") ? "down" : "unreachable";
}

const nodesOf = (machine) => machine.processes.filter((p) => p.kind === "node");
const runs = (machine, kind) => machine.processes.some((p) => p.kind === kind);

// groupByMachine returns the machines on which the boxes' processes run. It returns none if all share one host, if they
// seem to be containers, or if a box has no address, like the one that summarizes a large cluster.
export function groupByMachine(nodes, monitors) {
  const all = [...nodes, ...monitors];
  const hosts = new Set(all.map((p) => hostOf(p.address)));
  const areContainers = hosts.size === all.length && monitors.length !== 1;
  if (hosts.size === 1 || areContainers || hosts.has("")) return [];

  const machines = [...hosts].map((host) => {
    const processes = all.filter((p) => hostOf(p.address) === host);
    return { kind: "machine", name: host, processes, state: machineState(processes) };
  });

  const withMonitor = machines.filter((m) => runs(m, "monitor"));
  const withoutNode = machines.filter((m) => !runs(m, "node"));
  if ([1, 3].includes(withMonitor.length) && withoutNode.length === 1) withoutNode[0].isTiebreaker = true;

  // A pair stays side by side, whatever its spares and asynchronous standbys are named.
  const rank = (m) => (runs(m, "node") ? Number(!runs(m, "monitor")) : 2);
  return machines.sort((a, b) => rank(a) - rank(b));
}

// layoutMachines returns the picture's height, its boxes in reading order, and functions for the paths between them.
// bucket is the witness's box, if there is one.
export function layoutMachines(availableWidth, machines, bucket) {
  const width = Math.max(availableWidth, minWidth);
  const inColumns = machines.filter((m) => !m.isTiebreaker);
  const isPair = inColumns.length === 2;
  const spacing = Math.min(160, Math.max(42, width / 8));
  const w = Math.min(maxMachineWidth, (width - spacing) / 2 - (isPair ? 0 : requestMargin));

  const [clients] = row(width, 1, Math.min(140, width / 3.5), 0, 4, 30);
  const hasProxies = machines.some((m) => proxiesOf(m).length > 0);
  const top = hasProxies ? clients.y : clients.y + clients.h + rowGap;
  const frames = [];
  let y = top;
  for (let i = 0; i < inColumns.length; i += 2) {
    frames.push(...placeRow(inColumns.slice(i, i + 2), row(width, 2, w, spacing, y, 0), hasProxies));
    y = Math.max(...frames.map(bottom)) + rowGap;
  }

  const [slot] = row(width, 1, Math.min(240, Math.max(204, width / 3)), 0, y, 50);
  const third = machines.find((m) => m.isTiebreaker);
  const tiebreaker = third ? placeRow([third], [slot], false)[0] : bucket && { ...bucket, ...slot };

  const placed = tiebreaker ? [...frames, tiebreaker] : frames;
  const boxes = placed.flatMap((box) => [box, box.proxies ?? [], box.processes ?? []].flat());
  const middle = Math.round(width / 2);
  const side = (box) => (centerX(box) < middle ? -1 : 1);
  const outerX = (box, offset = 0) => centerX(box) + side(box) * (box.w / 2 + offset);
  const innerX = (box, offset = 0) => centerX(box) - side(box) * (box.w / 2 + offset);
  const nodes = boxes.filter((box) => box.kind === "node");

  return {
    height: Math.max(...placed.map(bottom)),
    boxes: hasProxies ? boxes : [{ kind: "clients", name: "Clients", ...clients }, ...boxes],
    hasProxies,
    frames,
    nodes,
    tiebreaker,
    // With more rows, the lines to the tiebreaker would cross other machines.
    linked: isPair && tiebreaker ? frames.slice(0, 2) : [],
    toTiebreaker(frame) {
      const end = middle + (side(frame) * tiebreaker.w) / 2;
      const x = middle + side(frame) * Math.max(Math.abs(centerX(frame) - middle), tiebreaker.w / 2 + 24);
      const path = [
        [x, bottom(frame)],
        [x, centerY(tiebreaker)],
        [end, centerY(tiebreaker)],
      ];
      return { path, x, y: (bottom(frame) + centerY(tiebreaker)) / 2 };
    },
    request(to) {
      const node = nodes[to];
      const frame = frames.find((f) => f.processes.includes(node));
      const x = frame.y === top ? centerX(frame) : outerX(frame, requestMargin - 4);
      const start = [
        [middle + (side(frame) * clients.w) / 2, centerY(clients)],
        [x, centerY(clients)],
      ];
      if (frame.y === top) return [...start, [x, top - tip]];
      return [...start, [x, centerY(node)], [outerX(node, tip), centerY(node)]];
    },
    proxied(from, to) {
      const node = nodes[to];
      const frame = frames.find((f) => f.processes.includes(node));
      const railY = bottom(from) + 14;
      const start = [
        [centerX(from), bottom(from)],
        [centerX(from), railY],
      ];
      if (node.y === bottom(from) + routeGap) return [...start, [centerX(node), railY], [centerX(node), node.y - tip]];

      const x = outerX(frame, isPair ? 4 : requestMargin - 4);
      return [...start, [x, railY], [x, centerY(node)], [outerX(node, tip), centerY(node)]];
    },
    writes: (from, to) => [
      [innerX(nodes[from]), centerY(nodes[from])],
      [middle, centerY(nodes[from])],
      [middle, centerY(nodes[to])],
      [innerX(nodes[to], tip), centerY(nodes[to])],
    ],
    writesLabel: (ends) => ({ x: middle, y: Math.min(...ends.map((i) => centerY(nodes[i]))) - 11 }),
  };
}

const bottom = (box) => box.y + box.h;

// proxiesOf returns a machine's proxies. If it runs several nodes, they all check the same ones.
const proxiesOf = (machine) => nodesOf(machine).find((n) => n.proxies?.length > 0)?.proxies ?? [];

// placeRow places each machine in a slot, and stacks its processes below its address. A long address wraps, because
// any part of it may be the one that differs. With hasProxies, the processes follow boxes of proxies, which have one
// height so that the nodes stay level.
function placeRow(machines, slots, hasProxies) {
  const w = slots[0].w - 2 * padding;
  const lines = Math.ceil(Math.max(...machines.map((m) => m.name.length)) / Math.floor(w / charWidth));

  const lists = machines.map((m) =>
    hasProxies && runs(m, "node") ? proxiesBox(m.name, proxiesOf(m), nodesOf(m), w) : undefined,
  );
  const listHeight = Math.max(...lists.map((list) => list?.h ?? 0));

  return machines.map((machine, i) => {
    const slot = slots[i];
    let y = slot.y + titleHeight + lines * lineHeight;

    const proxies = lists[i] && { ...lists[i], x: slot.x + padding, y, h: listHeight };
    if (listHeight > 0) y += listHeight + routeGap;

    const processes = [];
    for (const process of machine.processes) {
      processes.push({ ...process, x: slot.x + padding, y, w, h: heights[process.kind] });
      y += heights[process.kind] + padding;
    }

    return { ...machine, ...slot, h: y - slot.y, proxies, processes };
  });
}
