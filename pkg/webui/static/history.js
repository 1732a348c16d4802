import { el, list } from "./dom.js";
import { clock } from "./times.js";

const maxEvents = 200;
const together = 2000; // ms: a failed node may be the primary of several maps

// The label and color of each step in the timeline of an event.
const steps = {
  suspected: ["until suspected", 0], declared: ["until declared down", 1],
  requested: ["until requested", 0], quiesced: ["until the old primary quiesced", 1],
  committed: ["until promoted", 2], accepted: ["until the new primary accepted", 3], serving: ["until serving", 4],
};

// History lists the cluster's events, latest first. The monitor supplies their wording: see package eventlog.
export class History {
  #events = [];
  #changes = []; // from the view, for the client waits

  add(event) {
    this.#events.unshift(event);
    this.#events.length = Math.min(this.#events.length, maxEvents);
  }

  clear() { this.#events = []; }

  showWaits(changes) {
    if (JSON.stringify(changes) === JSON.stringify(this.#changes)) return;
    this.#changes = changes;
    this.show();
  }

  show() {
    const lines = grouped(this.#events, (e) => e.kind + e.message);
    for (const group of lines) {
      const [{ id, timeline_ms }] = group.events;
      if (timeline_ms) group.wait = this.#changes.find((c) => c.first_report <= id && id <= c.last_report)?.wait;
    }
    document.getElementById("history-empty").hidden = lines.length > 0;
    list(document.querySelector("#history ol"), lines, key, (g) => ({ node: g.events[0].timeline_ms ? change(g) : line(g) }));
  }
}

// grouped merges equal events that affected several maps at about the same time.
function grouped(events, kind) {
  const groups = [];
  for (const e of events) {
    const of = kind(e), at = Date.parse(e.at), map = e.map_name ?? (e.map ? "(deleted)" : "default");
    const group = groups.find((g) => g.of === of && Math.abs(g.at - at) < together && !g.maps.includes(map));
    if (group) {
      group.maps.push(map);
      group.events.push(e);
    } else {
      groups.push({ of, at, maps: [map], events: [e] });
    }
  }
  return groups;
}

// key identifies a group, and changes when the group gains an event or its wait.
const key = (group) => `${group.events[0].id} ${group.events.length} ${group.wait}`;

// length is the time until the new primary served. The first response can be much later if no client is active.
const length = (event) => event.timeline_ms.serving;
const slowest = (group) => group.events.reduce((a, b) => (length(b) > length(a) ? b : a));

// change shows a change of the primary: first how long clients waited, then its phases.
function change(group) {
  const event = slowest(group), { maps, wait } = group;
  const start = event.kind === "switchover" ? "the switchover request" : "the last heartbeat, when the old primary may still have served";
  return el("li", { class: "change" },
    time(event), el("span", { class: "took" }, event.label[0].toUpperCase() + event.label.slice(1) + (wait ? `: ${wait}` : "")),
    el("p", {},
      maps.length > 1 ? `${maps.length} maps, the slowest: ${event.message}` : `map ${maps[0]}: ${event.message}`,
      event.buffered_requests ? `; ${event.buffered_requests} ${event.buffered_requests === 1 ? "request" : "requests"} buffered at the monitor` : ""),
    ...timeline(event), el("p", {}, `Phases are measured from ${start}.`));
}

// timeline returns the bar of a change, and its legend. The rounded phases add up to the duration.
function timeline(event) {
  let before = 0;
  const phases = Object.entries(event.timeline_ms).filter(([step]) => step !== "first_response").sort((a, b) => a[1] - b[1]).map(([step, at]) => {
    const [name, color] = steps[step] ?? [`until ${step}`, 0], took = Math.max(0, Math.round(at) - before);
    before += took;
    return { name, took, class: `phase${color}` };
  }).filter((p) => p.took > 0);
  const bar = el("div", { class: "bar", "aria-hidden": "true" }, ...phases.map((p) => {
    const part = el("i", { class: p.class });
    part.style.flexGrow = p.took;
    return part;
  }));
  return [bar, el("div", { class: "phases" }, ...phases.map((p) => el("span", { class: p.class }, `${ms(p.took)} ${p.name}`)))];
}

const ms = (n) => `${Math.round(n).toLocaleString("en")}\u00a0ms`;

function line({ events: [e], maps }) {
  const namesMap = ["map-created", "map-deleted", "restore-started", "map-restored"].includes(e.kind), ofMap = e.map_name || e.epoch;
  const where = maps.length > 1 ? `${maps.length} maps: ` : ofMap && !namesMap ? `map ${maps[0]}: ` : "";
  return el("li", {}, time(e), where + e.message);
}

function time(e) {
  const at = new Date(e.at), today = at.toDateString() === new Date().toDateString();
  return el("time", { datetime: e.at }, today ? clock(e.at) : `${at.toISOString().slice(0, 10)} ${clock(e.at)}`);
}
