import { setAttribute, setText } from "./dom.js";
import { formatAge } from "./time.js";

const byId = (id) => document.getElementById(id);
const highlightPeriod = 60_000; // ms for which a change stands out
const lossWarningPeriod = 3_600_000; // ms for which later changes do not hide a loss
const kinds = {
  failover: "Failover",
  switchover: "Switchover",
  "forced-failover": "Forced failover",
  "registry-rebuilt": "Registry rebuild",
};

// changeTitle returns the title of a change. A failover that promotes the same node again is a recovery.
export function changeTitle({ kind, from, to }) {
  return kind === "failover" && to.every((name) => name === from) ? "Recovery" : (kinds[kind] ?? "New primary");
}

// describeWait returns the server's clause about the requests around a change, or "" if their wait is unknown.
export const describeWait = ({ wait = "" }) => wait.replace(" ms", "\u00a0ms");

// renderLastFailover shows the last change of primary and its cost to clients.
export function renderLastFailover(status) {
  const { title, summary = "", wait = "", loss = "", health = "", highlighted = false } = describe(status);
  setText(byId("recent-title"), title);
  setText(byId("recent-what"), summary);
  setText(byId("recent-wait"), wait);
  setText(byId("recent-loss"), loss);
  setAttribute(byId("recent-loss"), "data-health", health);
  byId("recent").classList.toggle("news", highlighted);
}

function describe({ maps, last_hour: hour, changes = [], lacks_quorum: lacksQuorum }) {
  const [change] = changes;

  // While a map waits for a primary, an earlier failover would be mistaken for the current one.
  const waiting = maps.filter((m) => m.primary && !m.serving);
  if (waiting.length > 0) {
    const [{ name, loss }] = waiting;
    const summary = `Requests to ${waiting.length > 1 ? `${waiting.length} maps` : `map ${name}`} are blocked or failing.`;

    return {
      title: lacksQuorum ? "A node may be serving elsewhere" : "No node has taken over",
      summary,
      loss: loss && `${capitalize(loss)}.`,
      health: "warning",
      highlighted: true,
    };
  }

  if (!hour) {
    return { title: "Failovers", summary: "Available only from a monitor, and only to users who may read all maps." };
  }
  if (!change) {
    return {
      title: "No recent failover",
      summary: "After a failover, this shows how long requests waited and whether writes were lost.",
    };
  }

  const age = Math.max(0, Date.parse(hour.now) - Date.parse(change.at));

  // A forced failover is often followed immediately by a switchover, or by the failover of another map.
  const lossy = changes.some((c) => c.loss && Date.parse(hour.now) - Date.parse(c.at) < lossWarningPeriod);
  const earlierHealth = lossy ? "warning" : "healthy";

  const subject = subjectOf(change, maps);
  const to = change.to.length > 2 ? `${change.to.length} nodes` : change.to.map(abbreviate).join(" and ");
  const from = abbreviate(change.from);
  const wait = describeWait(change);
  const duration = change.duration_ms ? `, ${formatMS(change.duration_ms)} after its last heartbeat` : "";

  return {
    title: `${changeTitle(change)}, ${age < 2000 ? "just now" : `${formatAge(age)} ago`}`,
    summary:
      to === from
        ? `${to} resumed as primary${subject && ` of${subject}`}${duration}.`
        : `${to} took over${subject}${from && ` from ${from}${duration}`}.`,
    wait: change.measuring ? "Measuring how long requests waited…" : wait && `${capitalize(wait)}.`,
    loss: change.loss ?? (lossy ? "An earlier change may have lost writes." : "No acknowledged write was lost."),
    health: change.loss ? "failure" : earlierHealth,
    highlighted: age < highlightPeriod,
  };
}

// subjectOf names the maps of a change, unless it concerns the cluster's only map. A deleted map must be named,
// because the diagram no longer shows its primary.
function subjectOf(change, maps) {
  const exists = maps.some((m) => m.name === change.map);
  if (change.maps > 1) {
    return ` ${change.maps} maps${!exists || change.maps > maps.length ? " (some since deleted)" : ""}`;
  }
  return exists && maps.length === 1 ? "" : ` map ${abbreviate(change.map)}${exists ? "" : " (since deleted)"}`;
}

// abbreviate shortens a long name in the middle, as the diagram does, so that the wait and the loss stay visible.
const abbreviate = (name) => (name.length > 14 ? `${name.slice(0, 7)}…${name.slice(-3)}` : name);
const formatMS = (ms) => `${ms.toLocaleString("en")}\u00a0ms`;
const capitalize = (s) => s[0].toUpperCase() + s.slice(1);
