// The layout gives each machine of the drawing its place, and each line its path. It knows no elements.
//
// Monitors are on top. Nodes keep the order of their names, so a failover moves only the primary's mark. All
// heartbeats share one line on one side of the nodes, and all writes one on the other side. A line for each pair
// could not be read with nine nodes. If the nodes do not fit side by side, they are one below the other.

const narrowest = 104, gap = 10; // pixels, of the box of a node and between two boxes
const monitorHeight = 46;

// layout returns the boxes of so many monitors and nodes, as {x, y, w, h}, and functions for the paths between them.
// A bucket stands after the first monitor, with room for a line to each.
export function layout(width, height, monitors, nodes, hasBucket) {
  const count = monitors + (hasBucket ? 1 : 0), between = hasBucket ? Math.min(40, width / 22) : gap;
  const w = Math.min(count > 3 ? 120 : hasBucket ? 150 : 170, (width - (count - 1) * between) / count);
  const top = across(width, count, w, between, 0, monitorHeight), [bucket] = hasBucket ? top.splice(1, 1) : [];
  const toBucket = (i) => {
    const [left, right] = i === 0 ? [top[i].x + top[i].w, bucket.x] : [bucket.x + bucket.w, top[i].x], y = monitorHeight / 2;
    return { path: through([left, right], y), x: (left + right) / 2, y };
  };
  return { monitors: top, bucket, toBucket, ...(nodes * (narrowest + gap) - gap <= width ? sideBySide : stacked)(width, height, top, nodes) };
}

// across returns the boxes of a row in the middle of the width.
function across(width, count, w, between, y, h) {
  const left = (width - count * w - (count - 1) * between) / 2;
  return Array.from({ length: count }, (_, i) => ({ x: Math.round(left + i * (w + between)), y, w: Math.round(w), h }));
}

const middle = (box) => Math.round(box.x + box.w / 2);

const through = (xs, y) => `M${Math.min(...xs)} ${y}H${Math.max(...xs)}`;
const upTo = (monitor, y) => `M${middle(monitor)} ${y}V${monitorHeight}`;

function sideBySide(width, height, monitors, count) {
  const few = count <= 2, h = 96;
  const between = few ? Math.min(220, width / 5) : Math.min(40, Math.max(gap, (width - count * 150) / count));
  const room = height - monitorHeight - h; // above and below the nodes
  const y = Math.round(monitorHeight + room * (monitors.length > 0 ? 0.52 : 0.2)), bottom = y + h, railY = Math.round(monitorHeight + room * 0.17);
  const nodes = across(width, count, Math.min(few ? 260 : 200, (width - (count - 1) * between) / count), between, y, h);
  const writesY = Math.round(bottom + Math.min(40, room * 0.26)), centre = y + h / 2;
  const clients = few ? across(width, 1, Math.min(170, width / 3), 0, height - 36, 36)[0] : undefined;
  const heartY = (railY + y) / 2;
  return {
    nodes, clients,
    rail: (ofMonitors, ofNodes) => through([...ofMonitors.map((i) => monitors[i]), ...ofNodes.map((i) => nodes[i])].map(middle), railY),
    toMonitor: (i) => upTo(monitors[i], railY),
    heartbeat: (i) => ({ path: `M${middle(nodes[i])} ${y}V${railY}`, x: middle(nodes[i]), y: heartY }),
    heartbeatLabel: count === 1 ? { x: width / 2 + 56, y: heartY + 4 } : { x: (middle(nodes[0]) + middle(nodes[1])) / 2, y: railY + 17 },
    writes(from, to) {
      const a = nodes[from], b = nodes[to];
      if (!few) return `M${middle(a) - 14} ${bottom}V${writesY}H${middle(b) + 14}V${bottom + 2}`;
      return from < to ? `M${a.x + a.w} ${centre}H${b.x - 2}` : `M${a.x} ${centre}H${b.x + b.w + 2}`;
    },
    writesLabel: (xs) => (few ? { x: width / 2, y: centre - 11 } : { x: (middle(nodes[xs[0]]) + middle(nodes[xs.at(-1)])) / 2, y: writesY + 17 }),
    requests: (to) => (count === 1 ? `M${middle(clients)} ${clients.y}V${bottom + 2}`
      : `M${to === 0 ? clients.x : clients.x + clients.w} ${clients.y + clients.h / 2}H${middle(nodes[to])}V${bottom + 2}`),
  };
}

function stacked(width, height, monitors, count) {
  const side = 36, railY = monitorHeight + 10, first = railY + 10;
  const step = Math.min(56, (height - first) / count), h = Math.floor(step) - 3;
  const nodes = Array.from({ length: count }, (_, i) => ({ x: side, y: Math.round(first + i * step), w: width - 2 * side, h }));
  const centre = (i) => Math.round(nodes[i].y + h / 2), left = 14, right = width - 14;
  return {
    stacked: true, nodes,
    rail: (ofMonitors, ofNodes) => `${through([left, ...ofMonitors.map((i) => middle(monitors[i]))], railY)}M${left} ${railY}V${centre(ofNodes.at(-1))}`,
    toMonitor: (i) => upTo(monitors[i], railY),
    heartbeat: (i) => ({ path: `M${side} ${centre(i)}H${left}`, x: (side + left) / 2, y: centre(i) }),
    heartbeatLabel: { x: 8, y: (first + centre(count - 1)) / 2, turn: -90 },
    writes: (from, to) => `M${width - side} ${centre(from)}H${right}V${centre(to)}H${width - side + 2}`,
    writesLabel: (ys) => ({ x: width - 8, y: (centre(ys[0]) + centre(ys.at(-1))) / 2, turn: 90 }),
  };
}
