// chart draws one bar for each value. The latest is on the right, and zero is a thin line in the
// canvas's border color. marked is the part of each value to draw in the outline color. If unfinished
// is set, the latest bar is pale, because it is still growing.
export function chart(canvas, values, places, max, { marked = [], unfinished = false } = {}) {
  const scale = devicePixelRatio, width = Math.round(canvas.clientWidth * scale), height = Math.round(canvas.clientHeight * scale);
  if (!width) return;
  if (canvas.width !== width || canvas.height !== height) Object.assign(canvas, { width, height });
  const style = getComputedStyle(canvas), draw = canvas.getContext("2d");
  draw.clearRect(0, 0, width, height);
  const step = width / places, gap = step < 3 ? 0 : Math.round(Math.min(scale, step / 3));
  const bar = (i, value, minHeight, color) => {
    const [left, right] = [i, i + 1].map((n) => Math.round(width - (values.length - n) * step));
    const tall = Math.max(max ? Math.round((height * value) / max) : 0, minHeight * scale);
    draw.fillStyle = color;
    draw.fillRect(left, height - tall, right - left - gap, tall);
  };
  values.forEach((value, i) => {
    draw.globalAlpha = unfinished && i === values.length - 1 ? 0.45 : 1;
    bar(i, value, 2, value ? style.color : style.borderTopColor);
    draw.globalAlpha = 1;
    if (marked[i]) bar(i, marked[i], 10, style.outlineColor); // one failure among thousands must be visible
  });
}
