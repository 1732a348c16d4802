import { el, list, text } from "./dom.js";
import { kindOf } from "./recent.js";
import { clock } from "./times.js";

const most = 200; // events that are kept
const few = 10;
const together = 2000; // ms: a node that fails was the primary of several maps

// Steps of a change of the primary, by their names in the history, with their colours.
const steps = {
  suspected: ["until suspected", 0], declared: ["until declared down", 1],
  asked: ["until ordered", 0], sealed: ["until the old primary had handed over", 1],
  committed: ["until decided", 2], accepted: ["until the new primary knew", 3], serving: ["until it served", 4],
};

// History shows what has happened, the newest first, and each change of a primary with its steps.
export class History {
  #events = [];
  #changes = []; // of the view: they say how long clients waited
  #all = false;
  #more = document.querySelector("#history .more button");

  constructor() {
    this.#more.addEventListener("click", () => { this.#all = !this.#all; this.show(); });
  }

  add(event) {
    this.#events.unshift(event);
    this.#events.length = Math.min(this.#events.length, most);
  }

  clear() { this.#events = []; }

  showWaits(changes) {
    if (JSON.stringify(changes) === JSON.stringify(this.#changes)) return;
    this.#changes = changes;
    this.show();
  }

  show() {
    const lines = grouped(this.#events, (e) => e.kind + e.detail);
    for (const group of lines) {
      const [{ id, timeline_ms }] = group.events;
      if (timeline_ms) group.wait = this.#changes.find((c) => c.first_report <= id && id <= c.last_report)?.wait;
    }
    document.getElementById("history").hidden = lines.length === 0;
    list(document.querySelector("#history ol"), this.#all ? lines : lines.slice(0, few), key, (g) => ({ node: g.events[0].timeline_ms ? change(g) : line(g) }));
    this.#more.hidden = lines.length <= few;
    text(this.#more, this.#all ? "Show less of the history" : "Show more of the history");
  }
}

// grouped puts events of the same kind together that have come to several maps at about the same time.
function grouped(events, kind) {
  const groups = [];
  for (const e of events) {
    const of = kind(e), at = Date.parse(e.at), map = e.map_name ?? "default";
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

// key tells groups apart, and a group from itself with more events or with its wait.
const key = (group) => `${group.events[0].id} ${group.events.length} ${group.wait}`;

// length is the time until the new primary served. The first answer may come much later, if no client asks.
const length = (event) => event.timeline_ms.serving;
const slowest = (group) => group.events.reduce((a, b) => (length(b) > length(a) ? b : a));

// change shows a change of the primary: first how long clients waited, then its phases.
function change(group) {
  const event = slowest(group), { maps, wait } = group;
  const start = event.kind === "switchover" ? "the order" : "the last heartbeat, when the old primary may still have served";
  return el("li", { class: "change" },
    time(event), el("span", { class: "took" }, kindOf(event) + (wait ? `: ${wait}` : "")),
    el("p", {},
      maps.length > 1 ? `${maps.length} maps, the slowest: ${event.detail}` : `map ${maps[0]}: ${event.detail}`,
      event.held ? `; ${event.held} requests waited at the monitor` : ""),
    ...timeline(event), el("p", {}, `The phases begin with ${start}.`));
}

// timeline returns the bar of a change, and its legend. The rounded phases add up to the duration.
function timeline(event) {
  let before = 0;
  const phases = Object.entries(event.timeline_ms).filter(([step]) => step !== "first_answer").sort((a, b) => a[1] - b[1]).map(([step, at]) => {
    const [name, colour] = steps[step] ?? [`until ${step}`, 0], took = Math.max(0, Math.round(at) - before);
    before += took;
    return { name, took, class: `phase${colour}` };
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
  const where = maps.length > 1 ? `${maps.length} maps: ` : e.map_name ? `map ${e.map_name}: ` : "";
  return el("li", {}, time(e), where + (e.detail || e.kind));
}

function time(e) {
  const at = new Date(e.at), today = at.toDateString() === new Date().toDateString();
  return el("time", { datetime: e.at }, today ? clock(e.at) : `${at.toISOString().slice(0, 10)} ${clock(e.at)}`);
}
