import { el, renderList, setText } from "./dom.js";
import { describeWait } from "./failover.js";
import { formatDateTime } from "./time.js";

const maxEvents = 200;
const groupWindow = 2000; // ms: a failed node may be the primary of several maps

// The label and color of each step in the timeline of an event.
const steps = {
  suspected: ["until suspected", 0],
  declared: ["until declared down", 1],
  requested: ["until requested", 0],
  quiesced: ["until the old primary quiesced", 1],
  committed: ["until promoted", 2],
  accepted: ["until the new primary accepted", 3],
  serving: ["until serving", 4],
};

// EventLog lists the cluster's events, latest first. The monitor supplies their wording: see package eventlog.
export class EventLog {
  #events = [];
  #changes = []; // from the status, for the client waits

  add(event) {
    this.#events.unshift(event);
    this.#events.length = Math.min(this.#events.length, maxEvents);
  }

  clear() {
    this.#events = [];
  }

  update({ nodes, monitors, changes = [] }) {
    setText(document.getElementById("history-empty"), explainNoEvents(nodes, monitors));

    if (JSON.stringify(changes) === JSON.stringify(this.#changes)) return;
    this.#changes = changes;
    this.render();
  }

  render() {
    const lines = groupEvents(this.#events, (e) => e.kind + e.message);
    for (const group of lines) {
      const [{ id, timeline_ms }] = group.events;
      const change = this.#changes.find((c) => c.first_report <= id && id <= c.last_report);
      if (timeline_ms && change) group.wait = describeWait(change);
    }

    document.getElementById("history-empty").hidden = lines.length > 0;
    renderList(document.querySelector("#history ol"), lines, groupKey, (g) => ({
      node: g.events[0].timeline_ms ? changeItem(g) : eventItem(g),
    }));
  }
}

// A status lists no processes for a user who may not read all maps.
function explainNoEvents(nodes, monitors) {
  if (nodes.length === 0 && monitors.length === 0) return "Events are visible only to users who may read all maps.";
  if (!monitors.some((m) => m.reachable)) return "The events are unknown, because no monitor responds.";
  return "No events to show.";
}

// groupEvents merges equal events that affected several maps at about the same time.
function groupEvents(events, kind) {
  const groups = [];
  for (const e of events) {
    const signature = kind(e);
    const at = Date.parse(e.at);
    const map = e.map_name ?? (e.map ? "(deleted)" : "default");

    const group = groups.find(
      (g) => g.signature === signature && Math.abs(g.at - at) < groupWindow && !g.maps.includes(map),
    );
    if (group) {
      group.maps.push(map);
      group.events.push(e);
    } else {
      groups.push({ signature, at, maps: [map], events: [e] });
    }
  }
  return groups;
}

// groupKey identifies a group, and changes when the group gains an event or its wait.
const groupKey = (group) => `${group.events[0].id} ${group.events.length} ${group.wait}`;

// timeToServe is the time until the new primary served. The first response can be much later if no client is active.
const timeToServe = (event) => event.timeline_ms.serving;
const slowest = (group) => group.events.reduce((a, b) => (timeToServe(b) > timeToServe(a) ? b : a));

// changeItem shows a change of the primary: first how long requests waited, then its phases.
function changeItem(group) {
  const event = slowest(group);
  const { maps, wait } = group;
  const start =
    event.kind === "switchover"
      ? "the switchover request"
      : "the last heartbeat, when the old primary may still have served";
  return el(
    "li",
    { class: "change" },
    timestamp(event),
    el("span", { class: "took" }, event.label[0].toUpperCase() + event.label.slice(1) + (wait ? `: ${wait}` : "")),
    el(
      "p",
      {},
      maps.length > 1 ? `${maps.length} maps, the slowest: ${event.message}` : `map ${maps[0]}: ${event.message}`,
      event.buffered_requests
        ? `; ${event.buffered_requests} ${event.buffered_requests === 1 ? "request" : "requests"} buffered at the monitor`
        : "",
    ),
    ...timeline(event),
    el("p", {}, `Phases are measured from ${start}.`),
  );
}

// timeline returns the bar of a change, and its legend. The rounded phases add up to the duration.
function timeline(event) {
  let before = 0;
  const phases = Object.entries(event.timeline_ms)
    .filter(([step]) => step !== "first_response")
    .sort((a, b) => a[1] - b[1])
    .map(([step, at]) => {
      const [name, color] = steps[step] ?? [`until ${step}`, 0];
      const took = Math.max(0, Math.round(at) - before);
      before += took;
      return { name, took, class: `phase${color}` };
    })
    .filter((p) => p.took > 0);

  const bar = el(
    "div",
    { class: "bar", "aria-hidden": "true" },
    ...phases.map((p) => {
      const part = el("i", { class: p.class });
      part.style.flexGrow = p.took;
      return part;
    }),
  );
  return [
    bar,
    el(
      "div",
      { class: "phases" },
      ...phases.map((p) => el("span", { class: p.class }, `${formatMillis(p.took)} ${p.name}`)),
    ),
  ];
}

const formatMillis = (n) => `${Math.round(n).toLocaleString("en")}\u00a0ms`;

function eventItem({ events: [e], maps }) {
  const namesMap = ["map-created", "map-deleted", "restore-started", "map-restored"].includes(e.kind);
  const ofMap = e.map_name || e.epoch;

  let where = "";
  if (maps.length > 1) where = `${maps.length} maps: `;
  else if (ofMap && !namesMap) where = `map ${maps[0]}: `;
  return el("li", {}, timestamp(e), where + e.message);
}

const timestamp = (e) => el("time", { datetime: e.at }, formatDateTime(e.at));
