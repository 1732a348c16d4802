import { el, list, text } from "./dom.js";

const most = 200; // events that are kept
const few = 10;
const onTop = 60_000; // ms for which the newest change of a primary is at the top of the page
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

  #changes() { return grouped(this.#events.filter((e) => e.timeline_ms), (e) => e.kind); }

  // showRecent shows the newest change of a primary, if it is recent. now is the time of the monitor,
  // whose clock may differ from the browser's.
  showRecent(now) {
    const recent = this.#changes().slice(0, 1).filter((c) => now - c.at < onTop);
    document.getElementById("recent").hidden = recent.length === 0;
    list(document.querySelector("#recent ol"), recent, key, (c) => ({ node: headline(c) }));
  }

  show() {
    const changes = this.#changes().slice(0, few);
    const longest = Math.max(...changes.map((c) => length(slowest(c))));
    document.getElementById("changes").hidden = changes.length === 0;
    list(document.querySelector("#changes ol"), changes, key, (c) => ({ node: change(c) }));
    document.querySelectorAll("#changes .bar").forEach((bar, i) => { bar.style.width = `${(100 * length(slowest(changes[i]))) / longest}%`; });

    const lines = grouped(this.#events, (e) => e.kind + e.detail);
    document.getElementById("history").hidden = lines.length === 0;
    list(document.querySelector("#history ol"), this.#all ? lines : lines.slice(0, few), key, (g) => ({ node: line(g) }));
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

// key tells groups apart, and a group from itself with more events.
const key = (group) => `${group.events[0].id} ${group.events.length}`;

// length is the duration that logs and hooks name too. The first answer may come much later, if no client asks.
const length = (event) => event.timeline_ms.serving;
const slowest = (group) => group.events.reduce((a, b) => (length(b) > length(a) ? b : a));

function headline(group) {
  const event = slowest(group), { maps } = group;
  const kind = event.kind[0].toUpperCase() + event.kind.slice(1);
  const what = maps.length > 1 ? `${maps.length} maps had a new primary within` : `${event.node} took over map ${maps[0]} in`;
  const start = event.kind === "switchover" ? "the order" : "the last heartbeat";
  return el("li", {},
    el("p", {}, el("strong", {}, `${kind}: ${what} ${ms(length(event))}`), el("span", {}, `at ${clock(event)}, counted from ${start}`)),
    ...timeline(event));
}

function change(group) {
  const event = slowest(group), { maps } = group;
  return el("li", {},
    time(event), el("span", { class: "took" }, `${ms(length(event))} `),
    maps.length > 1 ? `${maps.length} maps, the slowest: ${event.detail}` : `map ${maps[0]}: ${event.detail}`,
    event.held ? `; ${event.held} requests waited` : "",
    ...timeline(event));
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

const clock = (e) => new Date(e.at).toLocaleTimeString("en-GB");

function time(e) {
  const at = new Date(e.at), today = at.toDateString() === new Date().toDateString();
  return el("time", { datetime: e.at }, today ? clock(e) : `${at.toISOString().slice(0, 10)} ${clock(e)}`);
}
