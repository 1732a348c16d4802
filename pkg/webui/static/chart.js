// drawBarChart draws one bar for each value. The latest is on the right, and zero is a thin line in the
// canvas's border color. marked is the part of each value to draw in the outline color. If unfinished
// is set, the latest bar is pale, because it is still growing.
export function drawBarChart(canvas, values, slots, max, { marked = [], unfinished = false } = {}) {
  const scale = devicePixelRatio;
  const width = Math.round(canvas.clientWidth * scale);
  const height = Math.round(canvas.clientHeight * scale);
  if (!width) return;
  if (canvas.width !== width || canvas.height !== height) Object.assign(canvas, { width, height });

  const style = getComputedStyle(canvas);
  const context = canvas.getContext("2d");
  context.clearRect(0, 0, width, height);

  const step = width / slots;
  const gap = step < 3 ? 0 : Math.round(Math.min(scale, step / 3));
  const bar = (i, value, minHeight, color) => {
    const [left, right] = [i, i + 1].map((n) => Math.round(width - (values.length - n) * step));
    const barHeight = Math.max(max ? Math.round((height * value) / max) : 0, minHeight * scale);
    context.fillStyle = color;
    context.fillRect(left, height - barHeight, right - left - gap, barHeight);
  };

  values.forEach((value, i) => {
    context.globalAlpha = unfinished && i === values.length - 1 ? 0.45 : 1;
    bar(i, value, 2, value ? style.color : style.borderTopColor);
    context.globalAlpha = 1;
    if (marked[i]) bar(i, marked[i], 10, style.outlineColor); // one failure among thousands must be visible
  });
}
