import { el, renderList, setText } from "./dom.js";
import { describeWait } from "./failover.js";
import { formatDateTime } from "./time.js";

const maxEvents = 1000; // registry.MaxHistory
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
  #changes = []; // from the status, which knows the events of each and the clients' waits
  #renderedOn; // the date

  add(event) {
    this.#events.unshift(event);
    this.#events.length = Math.min(this.#events.length, maxEvents);
  }

  clear() {
    this.#events = [];
  }

  update({ nodes, monitors, changes = [] }) {
    setText(document.getElementById("history-empty"), explainNoEvents(nodes, monitors));
    this.refreshDates();

    if (JSON.stringify(changes) === JSON.stringify(this.#changes)) return;
    this.#changes = changes;
    this.render();
  }

  // refreshDates gives yesterday's events their date after midnight.
  refreshDates() {
    if (this.#renderedOn !== new Date().toDateString()) this.render();
  }

  render() {
    this.#renderedOn = new Date().toDateString();
    const lines = groupEvents(this.#events, this.#changes);

    document.getElementById("history-empty").hidden = lines.length > 0;
    document.getElementById("history-end").hidden = this.#events.length < maxEvents;
    renderList(document.querySelector("#history ol"), lines, groupKey, (g) => {
      const node = g.events[0].timeline_ms ? changeItem(g) : eventItem(g);
      const time = node.querySelector("time");
      return { node, update: () => setText(time, formatDateTime(time.dateTime)) };
    });
  }
}

// A status lists no processes for a user who may not read all maps.
function explainNoEvents(nodes, monitors) {
  if (nodes.length === 0 && monitors.length === 0) return "Events are visible only to users who may read all maps.";
  if (!monitors.some((m) => m.reachable)) return "The events are unknown, because no monitor responds.";
  return "No events to show.";
}

// groupEvents merges the reports of one change of primary, and equal events that affected several maps in quick
// succession. Both events and the result are ordered latest first.
function groupEvents(events, changes) {
  const groups = [];
  const latest = new Map(); // by signature
  for (const e of events.toReversed()) {
    const change = e.timeline_ms && changes.find((c) => isReportOf(c, e));
    const at = Date.parse(e.at);
    const map = e.map_name ?? (e.map ? "(deleted)" : "default");

    // The maps of one change can have different causes, and so different messages.
    const signature = change?.id ?? (e.timeline_ms ? `${e.kind} ${e.former_primary} ${e.node}` : e.kind + e.message);
    let group = latest.get(signature);
    if (!group || (!change && (at - group.at >= groupWindow || group.maps.includes(map)))) {
      group = { maps: [], events: [], wait: change && describeWait(change) };
      latest.set(signature, group);
      groups.push(group);
    }

    group.at = at;
    group.maps.push(map);
    group.events.push(e);
  }
  return groups.reverse();
}

// The reports of two changes can interleave, so their IDs do not suffice.
const isReportOf = (change, e) =>
  change.first_report <= e.id && e.id <= change.last_report && change.to.includes(e.node);

// groupKey identifies a group, and changes when the group gains an event or its wait.
const groupKey = (group) => `${group.events[0].id} ${group.events.length} ${group.wait}`;

// timeToServe is the time until the new primary served. The first response can be much later if no client is active.
const timeToServe = (event) => event.timeline_ms.serving;
const slowest = (group) => group.events.reduce((a, b) => (timeToServe(b) > timeToServe(a) ? b : a));

// changeItem shows a change of the primary: first how long requests waited, then its phases.
function changeItem(group) {
  const event = slowest(group);
  const { maps, wait } = group;
  const { message } = group.events.find((e) => e.by) ?? event; // The other maps only follow an operator's request.
  const start =
    event.kind === "switchover"
      ? "the switchover request"
      : "the last heartbeat, when the old primary may still have served";
  return el(
    "li",
    { class: "change" },
    timestamp(group.events[0]),
    el("span", { class: "took" }, event.label[0].toUpperCase() + event.label.slice(1) + (wait ? `: ${wait}` : "")),
    el(
      "p",
      {},
      maps.length > 1 ? `${maps.length} maps: ${message}` : `map ${maps[0]}: ${message}`,
      event.buffered_requests
        ? `; ${event.buffered_requests} ${event.buffered_requests === 1 ? "request" : "requests"} buffered at the monitor`
        : "",
    ),
    ...timeline(event),
    el("p", {}, `${maps.length > 1 ? "The slowest map's phases" : "Phases"} are measured from ${start}.`),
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

const timestamp = (e) => el("time", { datetime: e.at });
