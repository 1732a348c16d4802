// chart draws one bar for each value. The newest one is at the right end. Where a value is 0, there is a
// line at the bottom, in the colour of the border. marked has the part of each value that gets the
// colour of the outline. With unfinished, the newest bar is pale: it still grows.
export function chart(canvas, values, places, most, { marked = [], unfinished = false } = {}) {
  const scale = devicePixelRatio, width = Math.round(canvas.clientWidth * scale), height = Math.round(canvas.clientHeight * scale);
  if (!width) return;
  if (canvas.width !== width || canvas.height !== height) Object.assign(canvas, { width, height });
  const style = getComputedStyle(canvas), draw = canvas.getContext("2d");
  draw.clearRect(0, 0, width, height);
  const step = width / places, gap = step < 3 ? 0 : Math.round(Math.min(scale, step / 3));
  const bar = (i, value, least, colour) => {
    const [left, right] = [i, i + 1].map((n) => Math.round(width - (values.length - n) * step));
    const tall = Math.max(most ? Math.round((height * value) / most) : 0, least * scale);
    draw.fillStyle = colour;
    draw.fillRect(left, height - tall, right - left - gap, tall);
  };
  values.forEach((value, i) => {
    draw.globalAlpha = unfinished && i === values.length - 1 ? 0.45 : 1;
    bar(i, value, 2, value ? style.color : style.borderTopColor);
    draw.globalAlpha = 1;
    if (marked[i]) bar(i, marked[i], 10, style.outlineColor); // one failure among thousands must be seen
  });
}
