// This module computes the geometry of the diagram. It does not touch the DOM.
//
// Requests flow from top to bottom: clients, monitors, nodes. Nodes stay in name order, so a failover moves no box.
// Lines of one kind share a rail, because one line per pair would be unreadable with nine nodes. Nodes that do not fit
// side by side are stacked. A box is {x, y, w, h}, and a path is a list of [x, y] points, all in pixels.

export const minWidth = 260;
const minHeight = 300; // a hidden or tiny container must not produce negative sizes
const minNodeWidth = 104;
const gap = 10;
const margin = 16; // on both sides of the monitors, for the direct route
const clientsTop = 4;
const clientsHeight = 30;
const monitorTop = 66;
const monitorHeight = 46;
const monitorBottom = monitorTop + monitorHeight;
const requestY = monitorBottom + 20; // the rail from the monitors to the primaries
export const tip = 2; // between an arrowhead and its box

// layout returns the boxes for the given numbers of monitors and nodes, and functions for the paths between them.
// The witness is placed after the first monitor.
export function layout(width, height, monitorCount, nodeCount, hasWitness) {
  [width, height] = [Math.max(width, minWidth), Math.max(height, minHeight)];

  const count = monitorCount + (hasWitness ? 1 : 0);
  const spacing = hasWitness ? Math.min(40, width / 22) : Math.min(gap, width / 70);
  const w = Math.min(count > 3 ? 120 : 160, (width - 2 * margin - (count - 1) * spacing) / count);
  const monitors = row(width, count, w, spacing, monitorTop, monitorHeight);
  const [witness] = hasWitness ? monitors.splice(1, 1) : [];
  const [clients] = row(width, 1, Math.min(140, width / 3.5), 0, clientsTop, clientsHeight);

  const arrange = nodeCount * (minNodeWidth + gap) - gap <= width ? sideBySide : stacked;

  return {
    clients,
    monitors,
    witness,
    toProxy(i) {
      const y = clientsTop + clientsHeight + 12;
      return [
        [centerX(clients), clientsTop + clientsHeight],
        [centerX(clients), y],
        [centerX(monitors[i]), y],
        [centerX(monitors[i]), monitorTop - tip],
      ];
    },
    toWitness(i) {
      const [left, right] = i === 0 ? [monitors[i], witness] : [witness, monitors[i]];
      const y = centerY(witness);

      return {
        path: [
          [left.x + left.w, y],
          [right.x, y],
        ],
        x: (left.x + left.w + right.x) / 2,
        y,
      };
    },
    ...arrange(width, height, clients, monitors, nodeCount),
  };
}

// row returns count boxes, centered horizontally.
export function row(width, count, w, spacing, y, h) {
  const left = (width - count * w - (count - 1) * spacing) / 2;
  return Array.from({ length: count }, (_, i) => ({ x: Math.round(left + i * (w + spacing)), y, w: Math.round(w), h }));
}

export const centerX = (box) => Math.round(box.x + box.w / 2);
export const centerY = (box) => Math.round(box.y + box.h / 2);
const span = (xs, y) => [
  [Math.min(...xs), y],
  [Math.max(...xs), y],
];
const upTo = (monitor, y) => [
  [centerX(monitor), y],
  [centerX(monitor), monitorBottom],
];

// fromProxy returns the start of a path from a monitor along the request rail to x. It leaves the monitor on the side
// that faces x, so that it does not cross that monitor's heartbeats.
function fromProxy(monitor, x) {
  const usual = centerX(monitor) + (x < centerX(monitor) ? -1 : 1) * Math.min(24, monitor.w / 4);
  const exit = Math.abs(usual - x) < 8 ? x : usual; // straight down instead of a tiny step
  return [
    [exit, monitorBottom],
    [exit, requestY],
    [x, requestY],
  ];
}

// fromClients returns the start of a direct route, which passes the monitors at x, and the position of its label.
function fromClients(clients, x) {
  const y = centerY(clients);
  const start = x < clients.x ? clients.x : clients.x + clients.w;

  return {
    start: [
      [start, y],
      [x, y],
    ],
    label: { x: (start + x) / 2, y: y - 6, width: Math.abs(x - start) },
  };
}

function sideBySide(width, height, clients, monitors, count) {
  const isPair = count <= 2;
  const h = 92;
  const spacing = isPair ? Math.min(220, width / 5) : Math.min(40, Math.max(gap, (width - count * 150) / count));

  const railY = requestY + 18;
  const free = height - h - (isPair ? 0 : 44); // the last 44 are for the replication rail
  const y = Math.min(free, railY + 96);
  const bottom = y + h;
  const writesY = bottom + 24;
  const heartY = (railY + y) / 2;
  const nodes = row(width, count, Math.min(isPair ? 260 : 200, (width - (count - 1) * spacing) / count), spacing, y, h);

  // Requests enter a node on its outer side, next to the heartbeats.
  const side = (i) => (centerX(nodes[i]) < width / 2 - 1 ? -1 : 1);
  const entry = (i, part) => Math.round(centerX(nodes[i]) + side(i) * nodes[i].w * part);

  let labelOffset = 46;
  if (count === 1) labelOffset = -56;
  else if (isPair) labelOffset = (nodes[1].x - nodes[0].x) / 2;

  return {
    nodes,
    rail: (monitorIndexes, nodeIndexes) =>
      span([...monitorIndexes.map((i) => monitors[i]), ...nodeIndexes.map((i) => nodes[i])].map(centerX), railY),
    toMonitor: (i) => upTo(monitors[i], railY),
    heartbeat: (i) => ({
      path: [
        [centerX(nodes[i]), y],
        [centerX(nodes[i]), railY],
      ],
      x: centerX(nodes[i]),
      y: heartY,
    }),
    heartbeatLabel: { x: centerX(nodes[0]) + labelOffset, y: heartY + 4 },
    proxied: (from, to) => [...fromProxy(monitors[from], entry(to, 0.2)), [entry(to, 0.2), y - tip]],
    direct(to) {
      const x = entry(to, 0.4);
      const outer = [clients, ...monitors].flatMap((b) => [b.x - margin + 6, b.x + b.w + margin - 6]);
      const pass = side(to) < 0 ? Math.min(x, ...outer) : Math.max(x, ...outer);
      const { start, label } = fromClients(clients, pass);
      return { path: [...start, [pass, requestY - 10], [x, requestY - 10], [x, y - tip]], label, side: side(to) };
    },
    writes(from, to) {
      const a = nodes[from];
      const b = nodes[to];
      if (!isPair) {
        return [
          [centerX(a) - 14, bottom],
          [centerX(a) - 14, writesY],
          [centerX(b) + 14, writesY],
          [centerX(b) + 14, bottom + tip],
        ];
      }
      return (from < to ? [a.x + a.w, b.x - tip] : [a.x, b.x + b.w + tip]).map((x) => [x, centerY(a)]);
    },
    writesLabel: (ends) =>
      isPair
        ? { x: width / 2, y: y + h / 2 - 11 }
        : { x: (centerX(nodes[ends[0]]) + centerX(nodes[ends.at(-1)])) / 2, y: writesY + 17 },
  };
}

function stacked(width, height, clients, monitors, count) {
  const railY = requestY + 10;
  const top = railY + 10;
  const left = 36;
  const right = width - 56;
  const step = Math.max(25, Math.min(56, (height - top) / count));
  const h = Math.floor(step) - 3;
  const nodes = Array.from({ length: count }, (_, i) => ({
    x: left,
    y: Math.round(top + i * step),
    w: right - left,
    h,
  }));

  const y = (i) => centerY(nodes[i]);
  const railX = 14;
  const writesX = right + 20;
  const requestX = width - 6;
  const down = (to) => [
    [requestX, y(to) - 6],
    [right + tip, y(to) - 6],
  ];

  return {
    stacked: true,
    nodes,
    rail: (monitorIndexes, nodeIndexes) => [
      ...span([railX, ...monitorIndexes.map((i) => centerX(monitors[i]))], railY).reverse(),
      [railX, y(nodeIndexes.at(-1))],
    ],
    toMonitor: (i) => upTo(monitors[i], railY),
    heartbeat: (i) => ({
      path: [
        [left, y(i)],
        [railX, y(i)],
      ],
      x: (left + railX) / 2,
      y: y(i),
    }),
    heartbeatLabel: { x: 8, y: (top + y(count - 1)) / 2, turn: -90 },
    proxied: (from, to) => [...fromProxy(monitors[from], requestX), ...down(to)],
    direct(to) {
      const { start, label } = fromClients(clients, requestX);
      return { path: [...start, ...down(to)], label, side: 1 };
    },
    writes: (from, to) => [
      [right, y(from) + 6],
      [writesX, y(from) + 6],
      [writesX, y(to) + 6],
      [right + tip, y(to) + 6],
    ],
    writesLabel: (ends) => ({ x: writesX + 4, y: y(ends.at(-1)) + 23 }),
  };
}
