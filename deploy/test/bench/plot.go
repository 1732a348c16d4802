package main

import (
	"bytes"
	"fmt"
	"html"
	"math"

	"understudy.example/deploy/test/bench/internal/load"
)

// Plot dimensions in pixels.
const (
	plotWidth   = 800
	plotLeft    = 90 // x position of the axis
	plotRight   = 20
	legendLine  = 22
	panelHeight = 280
	barsHeight  = 190
)

// plotStyle sets an explicit background, so that the text is readable even if the page's theme differs from the
// browser's color scheme.
const plotStyle = `<style>
svg { font: 13px sans-serif; --paper: #fff; --ink: #1f2328; --grid: #d8dee4 }
@media (prefers-color-scheme: dark) { svg { --paper: #0d1117; --ink: #e6edf3; --grid: #30363d } }
text { fill: var(--ink) } line { stroke: var(--grid) } .paper { fill: var(--paper) }
</style>
`

// color returns a color from the colorblind-safe Okabe-Ito palette.
func color(i int) string {
	all := []string{"#56b4e9", "#0072b2", "#d55e00", "#999999", "#009e73", "#e69f00", "#cc79a7", "#f0e442"}
	return all[i%len(all)]
}

// plot renders throughput as SVG, with one panel per operation and one bar per target and client count.
func plot(cells []load.Cell) []byte {
	const columns = 4
	legend := comparisonGroups(cells)[0]
	panels := groups(cells, func(c load.Cell) string { return c.Op })
	top := 12 + legendLine*((len(legend)+columns-1)/columns)
	var b bytes.Buffer
	fmt.Fprintf(&b, `<svg xmlns="http://www.w3.org/2000/svg" width="%d" height="%d" viewBox="0 0 %[1]d %[2]d">`+"\n",
		plotWidth, top+panelHeight*len(panels))
	b.WriteString(plotStyle + `<rect class="paper" width="100%" height="100%"/>` + "\n")
	for i, c := range legend {
		x, y := plotLeft+i%columns*(plotWidth-plotLeft)/columns, 14+i/columns*legendLine
		name := c.Name()
		if c.Rival == "" {
			name = "Understudy, " + name
		}
		fmt.Fprintf(&b, `<rect x="%d" y="%d" width="12" height="12" fill="%s"/><text x="%d" y="%d">%s</text>`+"\n",
			x, y, color(i), x+18, y+11, html.EscapeString(name))
	}
	for i, panel := range panels {
		fmt.Fprintf(&b, `<g transform="translate(%d %d)" text-anchor="middle">`+"\n", plotLeft, top+i*panelHeight+30)
		plotPanel(&b, panel)
		b.WriteString("</g>\n")
	}
	b.WriteString("</svg>\n")
	return b.Bytes()
}

// plotPanel draws the cells of one operation. The origin is the top of the axis.
func plotPanel(b *bytes.Buffer, cells []load.Cell) {
	const width = plotWidth - plotLeft - plotRight
	maxValue := 0.0
	for _, c := range cells {
		maxValue = max(maxValue, c.PerSec)
	}
	step := tickStep(maxValue)
	ticks := math.Ceil(maxValue / step)
	y := func(rate float64) float64 { return barsHeight * (1 - rate/(ticks*step)) }
	for i := range int(ticks) + 1 {
		rate, label := float64(i)*step, "0"
		if i > 0 {
			label = formatNumber(rate)
		}
		fmt.Fprintf(b, `<line x2="%d" y1="%.1f" y2="%.1[2]f"/>`, width, y(rate))
		fmt.Fprintf(b, `<text x="-8" y="%.1f" dy="4" text-anchor="end">%s</text>`+"\n", y(rate), label)
	}
	fmt.Fprintf(b, `<text transform="translate(-70 %d) rotate(-90)" font-weight="bold">%ss per second</text>`+"\n",
		barsHeight/2, cells[0].Op)
	fmt.Fprintf(b, `<text x="%d" y="%d">clients</text>`+"\n", width/2, barsHeight+40)
	all := comparisonGroups(cells)
	groupWidth := width / float64(len(all))
	for i, group := range all {
		bar := groupWidth / float64(len(group)+1)
		fmt.Fprintf(b, `<text x="%.1f" y="%d">%d</text>`+"\n", (float64(i)+0.5)*groupWidth, barsHeight+20, group[0].Clients)
		for j, c := range group {
			x := float64(i)*groupWidth + (float64(j)+0.5)*bar
			fmt.Fprintf(b, `<rect x="%.1f" y="%.1f" width="%.1f" height="%.1f" fill="%s"/>`,
				x+1, y(c.PerSec), 0.92*bar, barsHeight-y(c.PerSec), color(j))
			fmt.Fprintf(b, `<text x="%.1f" y="%.1f" font-size="10">%.1fk</text>`+"\n", x+bar/2, y(c.PerSec)-4, c.PerSec/1000)
		}
	}
}

// tickStep returns 1, 2 or 5 times a power of ten, such that five steps cover maxValue.
func tickStep(maxValue float64) float64 {
	for power := 1.0; ; power *= 10 {
		for _, step := range []float64{power, 2 * power, 5 * power} {
			if 5*step >= maxValue {
				return step
			}
		}
	}
}
