// This module shows a map's size against its limit, its last 30 days, and when it will be full.

import { drawBarChart } from "./chart.js";
import { setAttribute, setText } from "./dom.js";
import { formatBytes, pluralize } from "./values.js";

const chartDays = 30;
const maxDaysLeft = 3650;

// renderGrowth updates node for a map in the status.
export function renderGrowth(node, { size, growth = {} }) {
  const meter = node.querySelector("meter");
  meter.hidden = !size.max_bytes;
  if (size.max_bytes) Object.assign(meter, { max: size.max_bytes, high: 0.85 * size.max_bytes, value: size.bytes });

  const daily = (growth.daily ?? []).map((bytes) => Math.max(0, bytes)); // a day without a measurement is -1
  const slots = [...Array(chartDays - daily.length).fill(0), ...daily];
  const largest = Math.max(...slots);
  const canvas = node.querySelector("canvas");
  setAttribute(canvas, "aria-label", `Smallest size on each of the last 30 days, up to ${formatBytes(largest)}`);
  drawBarChart(canvas, slots, chartDays, largest);

  setText(node.querySelector("span"), `Last 30 days: ${describeGrowth(growth)}`);
}

function describeGrowth({ bytes_per_day: rate, days_left: days }) {
  if (rate === undefined) return "the growth is known after three days";

  const trend = `${rate < 0 ? "−" : "+"}${formatBytes(Math.abs(rate))} a day`;
  if (days === undefined || days > maxDaysLeft) return trend;
  return `${trend}, full in ${days === 0 ? "under a day" : pluralize(days, "day")}`;
}
