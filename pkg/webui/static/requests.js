import { drawBarChart } from "./chart.js";
import { el, renderList, setAttribute, setText } from "./dom.js";
import { changeTitle } from "./failover.js";
import { formatRate } from "./meter.js";

const byId = (id) => document.getElementById(id);
const minBars = 10;
const labelWidth = 110; // pixels
const maxSwitchoverTime = 10_000; // ms after which a monitor has aborted one

let lastArgs;
new ResizeObserver(() => lastArgs?.[0].last_hour && renderRequests(...lastArgs)).observe(
  byId("waits").querySelector("canvas"),
);

// totalsParts returns the totals of the hour, in the words of requeststats.Count.Text. They appear next to the latest
// change of primary, so failures that preceded it would otherwise be taken for its cost.
function totalsParts(hour, change) {
  const { requests = 0, failed = 0, longest_us: longest = 0 } = hour;
  if (!requests) return [{ part: "no requests" }];

  const count = failed.toLocaleString("en");
  return [
    { part: `${requests.toLocaleString("en")} ${requests === 1 ? "request" : "requests"},` },
    failuresPrecede(hour, change)
      ? { part: `${count} failed before the ${changeTitle(change).toLowerCase()},` }
      : { part: `${count} failed,`, failed },
    { part: `longest ${Math.ceil(longest / 1000).toLocaleString("en")} ms` },
  ];
}

// failuresPrecede reports whether the hour has failures, and all were counted before change began. The beginning of a
// failover is unknown if it has no duration.
function failuresPrecede({ steps, step_seconds: stepSeconds, end }, change) {
  const last = steps.findLastIndex((s) => s.failed);
  if (last < 0 || !(change?.duration_ms || change?.kind === "switchover")) return false;

  const countedBy = Date.parse(end) - (steps.length - 1 - last) * stepSeconds * 1000;
  return countedBy < Date.parse(change.at) - (change.duration_ms ?? maxSwitchoverTime);
}

// renderRequests shows the last hour, which the monitor keeps. total has the current rate.
export function renderRequests(status, total) {
  lastArgs = [status, total];
  const { last_hour: hour, changes = [] } = status;
  byId("numbers").hidden = !hour;
  if (!hour) return;

  // A narrow screen breaks the line only between its parts.
  const parts = totalsParts(hour, changes[0]).map((part, i) => ({ ...part, i }));
  renderList(
    byId("line"),
    parts,
    (p) => p.i,
    () => {
      const span = el("span");

      return {
        node: el("span", {}, span, " "),
        update: ({ part, failed }) => {
          setText(span, part);
          setAttribute(span, "class", failed ? "failed" : "");
        },
      };
    },
  );

  byId("failure-hint").hidden = !hour.failed;
  setText(byId("period"), `Reported by servers and clients that may write, in the last ${formatPeriod(hour.seconds)}`);

  const { steps, longest_us: longest = 0 } = hour;
  const slots = Math.max(minBars, steps.length);
  const column = (name) => steps.map((s) => s[name] ?? 0);
  const [requests, failed, waits] = ["requests", "failed", "longest_us"].map(column);
  const when = (i) => formatAgo((steps.length - 1 - i) * hour.step_seconds);

  setText(byId("rate"), total.rate === undefined ? "" : `${formatRate(total)} now`);
  setText(byId("failures"), hour.failed ? `last failure ${when(failed.findLastIndex(Boolean))}` : "");
  setText(
    byId("wait"),
    hour.requests ? `${Math.ceil(longest / 1000).toLocaleString("en")} ms, ${when(waits.lastIndexOf(longest))}` : "",
  );
  for (const from of document.querySelectorAll("#numbers .from")) setText(from, formatAgo(slots * hour.step_seconds));

  // A mark's place is its distance from the right end, as a fraction of the width.
  const marks = changes.map((c) => ({
    ...c,
    place: (Date.parse(hour.end) - Date.parse(c.at)) / (slots * hour.step_seconds * 1000),
  }));
  const perSecond = (values) => values.map((n) => n / hour.step_seconds);
  plot(byId("rates"), perSecond(requests), slots, marks, formatCompact, {
    marked: perSecond(failed),
    unfinished: true,
  });
  plot(
    byId("waits"),
    waits.map((us) => us / 1000),
    slots,
    marks,
    (n) => (n < 1000 ? `${n} ms` : `${n / 1000} s`),
  );
}

// plot draws a chart with its scale, and a marker for each change of primary. format formats the top of the scale.
function plot(figure, values, slots, marks, format, options) {
  const max = roundUp(Math.max(1, ...values));
  const canvas = figure.querySelector("canvas");
  const width = canvas.clientWidth;
  setText(figure.querySelector(".most"), format(max));
  drawBarChart(canvas, values, slots, max, options);

  const markers = marks
    .filter((m) => m.place <= 1)
    .map((m) => ({ key: m.id, kind: changeTitle(m).toLowerCase(), right: Math.max(0, m.place) * width }));
  renderList(
    figure.querySelector(".changes"),
    [...markers, ...labels(markers, width)],
    (m) => m.key,
    ({ label }) => {
      const node = el(label ? "span" : "i");

      return {
        node,
        update: ({ right, label = "" }) => {
          Object.assign(node.style, { right: `${right}px`, maxWidth: `${labelWidth - 6}px` });
          setText(node, label);
        },
      };
    },
  );
}

// labels returns the labels for markers, which are ordered from right to left. Markers that are too close for separate
// labels share one, and no label extends past the left edge of the chart.
function labels(markers, width) {
  const groups = [];
  for (const { key, kind, right } of markers) {
    const start = Math.max(0, Math.min(right, width - labelWidth));
    const previous = groups.at(-1);
    if (previous && start < previous.right + labelWidth) previous.kinds.push(kind);
    else groups.push({ key: `label ${key}`, right: start, kinds: [kind] });
  }

  return groups.map(({ key, right, kinds }) => {
    if (kinds.length === 1) return { key, right, label: kinds[0] };
    const label = new Set(kinds).size === 1 ? `${kinds.length} × ${kinds[0]}` : `${kinds.length} changes`;
    return { key, right, label };
  });
}

// roundUp returns the next round number, such as 15, 300 or 5,000.
function roundUp(n) {
  const power = 10 ** Math.floor(Math.log10(n));
  const unit = n > 10 && n < 2 * power ? power / 2 : power;
  return Math.ceil(n / unit) * unit;
}

const formatCompact = (n) => n.toLocaleString("en", n < 100_000 ? {} : { notation: "compact" });

function formatPeriod(seconds) {
  if (seconds < 120) return `${seconds} s`;
  return seconds < 3600 ? `${Math.round(seconds / 60)} min` : "hour";
}

function formatAgo(seconds) {
  if (seconds === 0) return "just now";
  return seconds < 3600 ? `${formatPeriod(seconds)} ago` : "an hour ago";
}
