// The meter turns the counters in two views into rates.

const minSampleInterval = 950; // ms: views triggered by an event arrive sooner and are not sampled
const over = 5; // samples for latencies and for writes, which nodes report once a second

const minute = 60; // samples

const sum = (values) => values.reduce((a, b) => a + b, 0);
const keep = (values, value, limit) => {
  values.push(value);
  if (values.length > limit) values.shift();
};
// since returns the increase of a counter, which a restart resets.
const since = (before, now) => (now >= before ? now - before : now);

// isRunningAsyncStandby reports whether a node is a running asynchronous standby. An idle one sends few heartbeats.
export const isRunningAsyncStandby = (n) => n.health !== "failure" && n.heartbeat_age_ms >= 0 && n.heartbeat_age_ms < n.heartbeat_timeout_ms;

export class Meter {
  #taken = 0;
  #nodes = new Map();
  #maps = new Map();
  total = {}; // has a rate from the second view on

  // update measures a view that arrived now.
  update(view, now) {
    const length = now - this.#taken, first = this.#taken === 0;
    if (length < minSampleInterval && !first) return;
    this.#taken = now;
    const expected = length / view.interval_ms;
    let all = 0;
    for (const n of view.nodes) {
      const node = this.node(n.name), before = node.before, at = now - n.heartbeat_age_ms;
      const running = isRunningAsyncStandby(n);
      if (running && before?.heartbeats === n.heartbeats) { // It is between two heartbeats, and its rate still holds.
        keep(node.heartbeats, 1, minute);
        all += node.rate;
        continue;
      }
      node.before = { at, heartbeats: n.heartbeats, requests: n.requests };
      if (!before) continue;
      const fraction = running ? 1 : Math.min(1, since(before.heartbeats, n.heartbeats) / expected);
      if (n.heartbeats) keep(node.heartbeats, fraction, minute);
      const restarted = sum(n.requests) < sum(before.requests);
      const served = n.requests.map((count, i) => (restarted ? count : count - before.requests[i]));
      // The counters are those of the last heartbeat. A node that is down has not sent one recently.
      const elapsed = at - before.at, regular = running ? elapsed > 0 : Math.abs(elapsed - length) < length / 5;
      node.rate = (sum(served) * 1000) / (regular ? elapsed : length);
      keep(node.latencies, served, over);
      all += node.rate;
    }
    if (!first) this.total.rate = all;
    for (const m of view.maps) {
      const readings = this.#maps.get(m.name) ?? [];
      keep(readings, { at: now, writes: m.size.writes }, over + 1);
      this.#maps.set(m.name, readings);
    }
  }

  node(name) {
    if (!this.#nodes.has(name)) this.#nodes.set(name, { rate: 0, heartbeats: [], latencies: [] });
    return this.#nodes.get(name);
  }

  // writes returns a map's writes per second.
  writes(name) {
    const readings = this.#maps.get(name) ?? [], first = readings[0], last = readings.at(-1);
    return readings.length > 1 ? (since(first.writes, last.writes) * 1000) / (last.at - first.at) : 0;
  }
}

// rate formats the requests per second.
export const rate = (of) => Math.round(of.rate).toLocaleString("en");

// p99 returns an upper bound on the 99th percentile of recent latencies. The first histogram bucket ends
// at 64 µs, and each further one at twice the previous bound.
export function p99({ latencies }) {
  const all = new Array(16).fill(0);
  for (const l of latencies) l.forEach((count, i) => { all[i] += count; });
  let left = sum(all) * 0.99;
  if (left === 0) return "–";
  const i = all.findIndex((count) => (left -= count) <= 0);
  const ms = 0.064 * 2 ** Math.min(i, 14);
  if (i === 15) return `over ${Math.round(ms / 1000)} s`;
  const digits = ms < 1 ? 100 : ms < 10 ? 10 : 1;
  return `${Math.ceil(ms * digits) / digits} ms`;
}
