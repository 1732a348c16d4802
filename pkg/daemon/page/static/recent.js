import { attribute, text } from "./dom.js";
import { duration } from "./times.js";

const byId = (id) => document.getElementById(id);
const fresh = 60_000; // ms for which a change stands out
const lossShown = 3_600_000; // ms for which later changes do not hide a loss
const kinds = { failover: "Failover", switchover: "Switchover", override: "Forced failover", adopted: "Adoption" };

export const kindOf = (change) => kinds[change.kind] ?? "New primary";

// showRecent says, below the drawing, what the last change of a primary has cost.
export function showRecent(view) {
  const { title, what = "", wait = "", loss = "", health = "", news = false } = describe(view);
  text(byId("recent-title"), title);
  text(byId("recent-what"), what);
  text(byId("recent-wait"), wait);
  text(byId("recent-loss"), loss);
  attribute(byId("recent-loss"), "data-health", health);
  byId("recent").classList.toggle("news", news);
}

function describe({ maps, hour, changes = [] }) {
  const [change] = changes;
  // While a map waits for a primary, an earlier failover would be taken for the present one.
  const waiting = maps.filter((m) => m.primary && !m.serving);
  if (waiting.length > 0) {
    const [{ name, loss }] = waiting;
    const what = `Requests to ${waiting.length > 1 ? `${waiting.length} maps` : `map ${name}`} wait, or fail.`;
    return { title: "No node has taken over", what, loss: loss && `${capital(loss)}.`, health: "warning", news: true };
  }
  if (!hour) return { title: "Failovers", what: "Only a monitor shows them, to users who may read all maps." };
  if (!change) return { title: "No recent failover", what: "After one, this says how long clients waited, and whether a write was lost." };

  const age = Math.max(0, Date.parse(hour.now) - Date.parse(change.at));
  // A forced failover is often followed at once by a switchover, or by the failover of another map.
  const lossy = changes.some((c) => c.loss && Date.parse(hour.now) - Date.parse(c.at) < lossShown);
  const of = change.maps > 1 ? ` ${change.maps} maps` : maps.length > 1 ? ` map ${short(change.map)}` : "";
  const to = change.to.length > 2 ? `${change.to.length} nodes` : change.to.map(short).join(" and ");
  const from = short(change.from);
  return {
    title: `${kindOf(change)}, ${age < 2000 ? "just now" : `${duration(age)} ago`}`,
    what: to === from ? `${to} is the primary again.` : `${to} took over${of}${from && ` from ${from}`}.`,
    wait: change.measuring ? "Measuring how long clients waited…" : change.wait && `${capital(change.wait)}.`,
    loss: change.loss ?? (lossy ? "An earlier change may have lost writes." : "No acknowledged write was lost."),
    health: change.loss ? "failure" : lossy ? "warning" : "well",
    news: age < fresh,
  };
}

// short cuts a long name in the middle, as the drawing does. The wait and the loss must stay in sight.
const short = (name) => (name.length > 14 ? `${name.slice(0, 7)}…${name.slice(-3)}` : name);
const capital = (s) => s[0].toUpperCase() + s.slice(1);
