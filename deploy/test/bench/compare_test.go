package main

import (
	"encoding/json"
	"encoding/xml"
	"io"
	"os"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/internal/build"
	"understudy.example/deploy/test/bench/internal/load"
	"understudy.example/deploy/test/bench/internal/rival"
	"understudy.example/pkg/testkit/testsize"
)

func sampleCells() []load.Cell {
	cells := []load.Cell{
		{Path: "monitor", PerSec: 1000, ServerCPU: 200, ClientCPU: 20},
		{Path: "library", PerSec: 3000, ServerCPU: 100, ClientCPU: 9.5},
		{Rival: "redis", PerSec: 4000, ServerCPU: 50, ClientCPU: 30, Errors: 2},
		{Rival: "a&b", Path: "library", PerSec: 2000},
	}
	for i := range cells {
		cells[i].Op, cells[i].Clients = load.Write, 16
	}
	return cells
}

func TestShowComparison_PrintsRatios(t *testing.T) {
	var out strings.Builder
	require.NoError(t, showComparison(&out, sampleCells()))
	require.Contains(t, out.String(),
		"|  | clients | monitor | library | redis | a&b library | monitor ÷ redis | library ÷ redis | library ÷ a&b |\n"+
			"|---|--:|--:|--:|--:|--:|--:|--:|--:|\n"+
			"| write | 16 | 1,000 | 3,000 | 4,000 | 2,000 | 0.25 | 0.75 | 1.50 |\n")
	require.Contains(t, out.String(), "| write | 16 | 200 + 20 | 100 + 9.5 | 50 + 30 | ? + ? | 4.00 | 2.00 | ? |\n")
	require.Contains(t, out.String(), "write redis, 16 clients: 2 requests failed.")
}

func TestPlot_DrawsBarPerCell(t *testing.T) {
	var svg struct {
		Legend []string `xml:"text"`
		Labels []string `xml:"g>text"`
		Bars   []struct {
			Height float64 `xml:"height,attr"`
		} `xml:"g>rect"`
	}
	require.NoError(t, xml.Unmarshal(plot(sampleCells()), &svg))
	require.Equal(t, []string{"Understudy, monitor", "Understudy, library", "redis", "a&b library"}, svg.Legend)
	require.Subset(t, svg.Labels, []string{"0", "4,000", "writes per second", "16", "clients"})
	require.Len(t, svg.Bars, 4)
	for i, c := range sampleCells() {
		require.InDelta(t, barsHeight*c.PerSec/4000, svg.Bars[i].Height, 0.1)
	}
}

// With an empty PATH the cluster cannot be built, so starting anything first would produce a different error.
func TestLoad_ChecksBinariesBeforeStarting(t *testing.T) {
	t.Setenv("PATH", t.TempDir())
	for _, name := range rival.SteadyNames() {
		err := run(t.Context(), []string{"load", "-against", name}, io.Discard, io.Discard)
		require.ErrorIs(t, err, rival.ErrNotFound)
	}
	err := run(t.Context(), []string{"load", "-against", t.TempDir()}, io.Discard, io.Discard)
	require.ErrorContains(t, err, "must contain the monitor and appnode binaries")
}

func TestLoad_ComparesWithAnotherBuild(t *testing.T) {
	testsize.FullOnly(t)
	build.DependOnSources(t)
	t.Parallel()
	dir, err := build.Programs(t.Context(), "./monitor", "./appnode")
	require.NoError(t, err)
	file := t.TempDir() + "/plot.svg"
	args := []string{
		"load", "-programs", dir, "-against", dir, "-through", "monitor", "-ops", "read", "-clients", "1",
		"-keys", "1", "-for", "1s", "-warm-up", "0s", "-plot", file, "-o", "json",
	}
	var out strings.Builder
	require.NoError(t, run(t.Context(), args, &out, io.Discard))
	var cells []load.Cell
	require.NoError(t, json.Unmarshal([]byte(out.String()), &cells))
	require.Len(t, cells, 2)
	require.Equal(t, "bin monitor", cells[1].Name())
	for _, c := range cells {
		require.Positive(t, c.ServerCPU)
		require.Positive(t, c.ClientCPU)
	}
	drawn, err := os.ReadFile(file)
	require.NoError(t, err)
	require.Equal(t, plot(cells), drawn)
}
