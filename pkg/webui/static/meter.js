// The meter turns the counters in two statuses into rates.

const minSampleInterval = 950; // ms: polls triggered by an event arrive sooner and are not sampled
const rateSamples = 5; // samples for latencies and for writes, which nodes report once a second

const heartbeatSamples = 60;
const pathIdleTime = 5000; // ms without a request, after which a path is no longer in use

const sum = (values) => values.reduce((a, b) => a + b, 0);
const pushBounded = (values, value, limit) => {
  values.push(value);
  if (values.length > limit) values.shift();
};

// counterDelta returns the increase of a counter, which a restart resets.
const counterDelta = (before, now) => (now >= before ? now - before : now);

// isRunningAsyncStandby reports whether a node is a running asynchronous standby. An idle one sends few heartbeats.
export const isRunningAsyncStandby = (n) =>
  n.health !== "failure" && n.heartbeat_age_ms >= 0 && n.heartbeat_age_ms < n.heartbeat_timeout_ms;

export class Meter {
  #sampledAt = 0;
  #nodes = new Map();
  #maps = new Map();
  total = {}; // has a rate from the second sample on

  // update measures a status that arrived now.
  update(status, now) {
    const interval = now - this.#sampledAt;
    const first = this.#sampledAt === 0;
    if (interval < minSampleInterval && !first) return;
    this.#sampledAt = now;

    const expected = interval / status.interval_ms;
    let all = 0;
    for (const n of status.nodes) {
      const node = this.node(n.name);
      const before = node.before;
      const at = now - n.heartbeat_age_ms;
      const running = isRunningAsyncStandby(n);
      if (running && n.heartbeats > 0 && before?.heartbeats === n.heartbeats) {
        // It is between two heartbeats, and its rate still holds. A status from a node counts no heartbeats.
        pushBounded(node.heartbeats, 1, heartbeatSamples);
        all += node.rate;
        continue;
      }

      // Without a heartbeat the counters are zero, so the next sample would count all earlier requests again.
      const sample = { at, heartbeats: n.heartbeats, requests: n.requests, paths: n.request_paths };
      node.before = n.heartbeat_age_ms < 0 ? undefined : sample;
      if (!before) continue;

      for (const [path, count] of Object.entries(n.request_paths ?? {})) {
        if (counterDelta(before.paths?.[path] ?? count, count) > 0) node.usedAt[path] = now;
      }

      const fraction = running ? 1 : Math.min(1, counterDelta(before.heartbeats, n.heartbeats) / expected);
      if (n.heartbeats) pushBounded(node.heartbeats, fraction, heartbeatSamples);

      const restarted = sum(n.requests) < sum(before.requests);
      const served = n.requests.map((count, i) => (restarted ? count : count - before.requests[i]));

      // The counters are those of the last heartbeat. A node that is down has not sent one recently.
      const elapsed = at - before.at;
      const regular = running ? elapsed > 0 : Math.abs(elapsed - interval) < interval / 5;
      node.rate = (sum(served) * 1000) / (regular ? elapsed : interval);
      pushBounded(node.latencies, served, rateSamples);
      all += node.rate;
    }
    if (!first) this.total.rate = all;

    for (const m of status.maps) {
      const readings = this.#maps.get(m.name) ?? [];
      pushBounded(readings, { at: now, writes: m.size.client_writes ?? 0 }, rateSamples + 1);
      this.#maps.set(m.name, readings);
    }
  }

  node(name) {
    if (!this.#nodes.has(name)) this.#nodes.set(name, { rate: 0, heartbeats: [], latencies: [], usedAt: {} });
    return this.#nodes.get(name);
  }

  // isInUse reports whether a node has recently served requests that arrived on path, "monitor" or "direct".
  isInUse(name, path) {
    return this.#sampledAt - (this.node(name).usedAt[path] ?? -Infinity) < pathIdleTime;
  }

  // writes returns a map's writes per second.
  writes(name) {
    const readings = this.#maps.get(name) ?? [];
    const first = readings[0];
    const last = readings.at(-1);
    return readings.length > 1 ? (counterDelta(first.writes, last.writes) * 1000) / (last.at - first.at) : 0;
  }
}

// formatRate formats the requests per second.
export const formatRate = ({ rate }) => Math.round(rate).toLocaleString("en");

// p99 returns an upper bound on the 99th percentile of recent latencies. The first histogram bucket ends
// at 64 µs, and each further one at twice the previous bound.
export function p99({ latencies }) {
  const all = new Array(16).fill(0);
  for (const l of latencies) {
    l.forEach((count, i) => {
      all[i] += count;
    });
  }

  let remaining = sum(all) * 0.99;
  if (remaining === 0) return "–";

  const i = all.findIndex((count) => {
    remaining -= count;
    return remaining <= 0;
  });
  const ms = 0.064 * 2 ** Math.min(i, 14);
  if (i === 15) return `over ${Math.round(ms / 1000)} s`;

  let scale = 1;
  if (ms < 1) scale = 100;
  else if (ms < 10) scale = 10;
  return `${Math.ceil(ms * scale) / scale} ms`;
}
