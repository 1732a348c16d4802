import { chart } from "./chart.js";
import { attribute, el, list, text } from "./dom.js";
import { rate } from "./meter.js";
import { kindOf } from "./recent.js";

const byId = (id) => document.getElementById(id);
const fewest = 10; // places in a chart
const labelWidth = 90; // pixels

// showRequests shows the last hour, which the monitor keeps. total has the present rate.
export function showRequests({ hour, changes = [] }, total) {
  byId("numbers").hidden = !hour;
  if (!hour) return;
  // A narrow screen breaks the line only between its parts.
  const parts = hour.line.split(/(?<=,) /).map((part, i) => ({ part, i, failed: hour.failed && part.includes("failed") }));
  list(byId("line"), parts, (p) => p.i, () => {
    const span = el("span");
    return {
      node: el("span", {}, span, " "),
      update: ({ part, failed }) => {
        text(span, part);
        attribute(span, "class", failed ? "failed" : "");
      },
    };
  });
  text(byId("period"), `in the last ${period(hour.seconds)}`);
  // The reports of root are in the numbers above too. They need a line only to say where failures come from.
  const reports = (hour.reports ?? []).filter((line) => hour.failed > 0 || !line.includes(" user root "));
  list(byId("reports"), reports, (line) => line, (line) => ({ node: el("span", {}, line) }));

  const { steps, longest_us: longest = 0 } = hour, places = Math.max(fewest, steps.length);
  const column = (name) => steps.map((s) => s[name] ?? 0);
  const [requests, failed, waits] = ["requests", "failed", "longest_us"].map(column);
  const when = (i) => ago((steps.length - 1 - i) * hour.step_seconds);
  text(byId("rate"), total.rate === undefined ? "" : `${rate(total)} now`);
  text(byId("failures"), hour.failed ? `last failure ${when(failed.findLastIndex(Boolean))}` : "");
  text(byId("wait"), hour.requests ? `${Math.ceil(longest / 1000).toLocaleString("en")} ms, ${when(waits.lastIndexOf(longest))}` : "");
  for (const from of document.querySelectorAll("#numbers .from")) text(from, ago(places * hour.step_seconds));

  // A mark's place is its distance from the right end, as a part of the width.
  const marks = changes.map((c) => ({ ...c, place: (Date.parse(hour.end) - Date.parse(c.at)) / (places * hour.step_seconds * 1000) }));
  const perSecond = (values) => values.map((n) => n / hour.step_seconds);
  plot(byId("rates"), perSecond(requests), places, marks, compact, { marked: perSecond(failed), unfinished: true });
  plot(byId("waits"), waits.map((us) => us / 1000), places, marks, (n) => (n < 1000 ? `${n} ms` : `${n / 1000} s`));
}

// plot draws a chart with its scale, and a line at each change of a primary. label formats the top of the scale.
function plot(figure, values, places, marks, label, options) {
  const most = roundUp(Math.max(1, ...values)), canvas = figure.querySelector("canvas");
  text(figure.querySelector(".most"), label(most));
  chart(canvas, values, places, most, options);
  let free = 0; // pixels from the right end, from where no label of a newer mark is in the way
  const placed = marks.filter((m) => m.place <= 1).map((m) => {
    const right = Math.max(0, m.place) * canvas.clientWidth, labelled = right >= free;
    if (labelled) free = right + labelWidth;
    return { id: m.id, right, label: labelled ? kindOf(m).toLowerCase() : "" };
  });
  list(figure.querySelector(".changes"), placed, (m) => m.id, () => {
    const node = el("span");
    return {
      node,
      update: ({ right, label }) => {
        node.style.right = `${right}px`;
        text(node, label);
      },
    };
  });
}

// roundUp returns the next round number, such as 15, 300 or 5,000.
function roundUp(n) {
  const power = 10 ** Math.floor(Math.log10(n)), unit = n > 10 && n < 2 * power ? power / 2 : power;
  return Math.ceil(n / unit) * unit;
}

const compact = (n) => n.toLocaleString("en", n < 100_000 ? {} : { notation: "compact" });
const period = (s) => (s < 120 ? `${s} s` : s < 3600 ? `${Math.round(s / 60)} min` : "hour");
const ago = (s) => (s === 0 ? "just now" : s < 3600 ? `${period(s)} ago` : "an hour ago");
