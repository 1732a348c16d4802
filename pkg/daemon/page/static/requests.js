import { chart } from "./chart.js";
import { attribute, el, list, text } from "./dom.js";
import { rate } from "./meter.js";

const byId = (id) => document.getElementById(id);
const fewest = 10; // places in a chart

// showRequests shows the last hour, which the monitor keeps. total has the present rate.
export function showRequests(hour, total) {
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
  list(byId("reports"), hour.reports ?? [], (line) => line, (line) => ({ node: el("span", {}, line) }));

  const { steps, longest_us: longest = 0 } = hour, places = Math.max(fewest, steps.length);
  const column = (name) => steps.map((s) => s[name] ?? 0);
  const [requests, failed, waits] = ["requests", "failed", "longest_us"].map(column);
  const when = (i) => ago((steps.length - 1 - i) * hour.step_seconds);
  text(byId("rate"), total.rate === undefined ? "" : `${rate(total)} a second now`);
  text(byId("failures"), hour.failed ? `last failure ${when(failed.findLastIndex(Boolean))}` : "");
  text(byId("wait"), hour.requests ? `${Math.ceil(longest / 1000).toLocaleString("en")} ms, ${when(waits.lastIndexOf(longest))}` : "");
  for (const from of document.querySelectorAll("#numbers .from")) text(from, ago(places * hour.step_seconds));
  chart(byId("rates"), requests, places, Math.max(...requests), { marked: failed, unfinished: true });
  chart(byId("waits"), waits, places, longest);
}

const period = (s) => (s < 120 ? `${s} s` : s < 3600 ? `${Math.round(s / 60)} min` : "hour");
const ago = (s) => (s === 0 ? "just now" : s < 3600 ? `${period(s)} ago` : "an hour ago");
