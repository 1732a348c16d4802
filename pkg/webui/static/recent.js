import { attribute, text } from "./dom.js";
import { duration } from "./times.js";

const byId = (id) => document.getElementById(id);
const fresh = 60_000; // ms for which a change stands out
const lossShown = 3_600_000; // ms for which later changes do not hide a loss
const kinds = { failover: "Failover", switchover: "Switchover", "forced-failover": "Forced failover", "registry-rebuilt": "Registry rebuild" };

// kindOf returns the title of a change. A failover that promotes the same node again is a recovery.
export function kindOf({ kind, from, to }) {
  return kind === "failover" && to.every((name) => name === from) ? "Recovery" : kinds[kind] ?? "New primary";
}

// showRecent shows the last change of primary and its cost to clients.
export function showRecent(view) {
  const { title, what = "", wait = "", loss = "", health = "", news = false } = describe(view);
  text(byId("recent-title"), title);
  text(byId("recent-what"), what);
  text(byId("recent-wait"), wait);
  text(byId("recent-loss"), loss);
  attribute(byId("recent-loss"), "data-health", health);
  byId("recent").classList.toggle("news", news);
}

function describe({ maps, last_hour: hour, changes = [] }) {
  const [change] = changes;
  // While a map waits for a primary, an earlier failover would be mistaken for the current one.
  const waiting = maps.filter((m) => m.primary && !m.serving);
  if (waiting.length > 0) {
    const [{ name, loss }] = waiting;
    const what = `Requests to ${waiting.length > 1 ? `${waiting.length} maps` : `map ${name}`} are blocked or failing.`;
    return { title: "No node has taken over", what, loss: loss && `${capital(loss)}.`, health: "warning", news: true };
  }
  if (!hour) return { title: "Failovers", what: "Available only from a monitor, and only to users who may read all maps." };
  if (!change) return { title: "No recent failover", what: "After a failover, this shows how long clients waited and whether writes were lost." };

  const age = Math.max(0, Date.parse(hour.now) - Date.parse(change.at));
  // A forced failover is often followed immediately by a switchover, or by the failover of another map.
  const lossy = changes.some((c) => c.loss && Date.parse(hour.now) - Date.parse(c.at) < lossShown);
  const subject = subjectOf(change, maps);
  const to = change.to.length > 2 ? `${change.to.length} nodes` : change.to.map(short).join(" and ");
  const from = short(change.from);
  return {
    title: `${kindOf(change)}, ${age < 2000 ? "just now" : `${duration(age)} ago`}`,
    what: to === from ? `${to} resumed as primary${subject && ` of${subject}`}.` : `${to} took over${subject}${from && ` from ${from}`}.`,
    wait: change.measuring ? "Measuring how long clients waited…" : change.wait && `${capital(change.wait)}.`,
    loss: change.loss ?? (lossy ? "An earlier change may have lost writes." : "No acknowledged write was lost."),
    health: change.loss ? "failure" : lossy ? "warning" : "healthy",
    news: age < fresh,
  };
}

// subjectOf names the maps of a change, unless it concerns the cluster's only map. A deleted map must be named,
// because the drawing no longer shows its primary.
function subjectOf(change, maps) {
  const exists = maps.some((m) => m.name === change.map);
  if (change.maps > 1) return ` ${change.maps} maps${!exists || change.maps > maps.length ? " (some since deleted)" : ""}`;
  return exists && maps.length === 1 ? "" : ` map ${short(change.map)}${exists ? "" : " (since deleted)"}`;
}

// short shortens a long name in the middle, as the drawing does, so that the wait and the loss stay visible.
const short = (name) => (name.length > 14 ? `${name.slice(0, 7)}…${name.slice(-3)}` : name);
const capital = (s) => s[0].toUpperCase() + s.slice(1);
