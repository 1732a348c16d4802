package main

import (
	"context"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	"understudy.example/deploy/internal/cluster"
	"understudy.example/deploy/test/bench/internal/load"
	"understudy.example/deploy/test/bench/internal/rival"
)

// isBuild reports whether an -against entry is a directory of binaries rather than the name of another store.
func isBuild(against string) bool { return strings.Contains(against, "/") }

// checkAgainst validates -against before any process is started.
func (s *loadSettings) checkAgainst() error {
	seen := map[string]bool{}
	for _, name := range s.against {
		label := filepath.Base(name)
		if seen[label] {
			return fmt.Errorf("%w: -against has a duplicate entry %q", errUsage, label)
		}
		seen[label] = true
		if err := s.checkRival(name); err != nil {
			return err
		}
	}
	return nil
}

// redisRivalOps lists the operations that Redis is measured with. It has only stale reads, which it performs for both kinds.
var redisRivalOps = append([]string{
	load.Read, load.StaleRead, load.Write, load.TTLWrite, load.Touch, load.Increment, load.Count,
}, load.RedisOps...)

// rivalOps lists the operations that each other store is measured with.
var rivalOps = map[string][]string{
	"redis":         redisRivalOps,
	"redis-default": redisRivalOps,
	"etcd":          {load.Read, load.StaleRead, load.Write, load.Increment},
	"etcd-http":     {load.Read, load.Write},
}

func (s *loadSettings) checkRival(name string) error {
	if isBuild(name) {
		return checkBuild(name)
	}
	switch {
	case !slices.Contains(rival.SteadyNames(), name):
		return fmt.Errorf("%w: -against: %q is not one of: %s, or a directory such as ./old",
			errUsage, name, strings.Join(rival.SteadyNames(), ", "))
	case slices.ContainsFunc(s.Ops, func(op string) bool { return !slices.Contains(rivalOps[name], op) }):
		return fmt.Errorf("%w: -against %s supports only -ops %s", errUsage, name, strings.Join(rivalOps[name], ","))
	}
	_, err := rival.Installed(name)
	return err
}

func checkBuild(dir string) error {
	binaries := cluster.BinariesIn(dir)
	for _, path := range []string{binaries.Monitor, binaries.Appnode} {
		if _, err := os.Stat(path); err != nil {
			return fmt.Errorf("%s must contain the monitor and appnode binaries: %w", dir, err)
		}
	}
	return nil
}

// startRival starts one -against entry and returns its targets.
func (s *loadSettings) startRival(ctx context.Context, name string, progress io.Writer) ([]load.Target, func(), error) {
	if isBuild(name) {
		return s.startBuild(ctx, name)
	}
	version, err := rival.Version(ctx, name)
	if err != nil {
		return nil, nil, err
	}
	fmt.Fprintln(progress, version)
	dir, remove, err := tempDir()
	if err != nil {
		return nil, nil, err
	}
	readyCtx, cancel := context.WithTimeout(ctx, readyTimeout)
	defer cancel()
	r, err := rival.StartSteady(readyCtx, name, dir)
	if err != nil {
		remove()
		return nil, nil, err
	}
	return []load.Target{{Rival: name, Open: r.Open, Servers: r.Servers}}, func() { r.Close(); remove() }, nil
}

// startBuild starts a second cluster from the binaries in dir. The clients still come from this build.
func (s *loadSettings) startBuild(ctx context.Context, dir string) ([]load.Target, func(), error) {
	other := *s
	other.monitor, other.binDir = "", dir
	ep, cleanup, err := loadSubject(ctx, other)
	if err != nil {
		return nil, nil, err
	}
	all, closeCallers, err := targets(s.paths, ep)
	if err != nil {
		cleanup()
		return nil, nil, err
	}
	for i := range all {
		all[i].Rival = filepath.Base(dir)
	}
	return all, func() { closeCallers(); cleanup() }, nil
}

// groups splits cells into runs with the same key.
func groups[K comparable](cells []load.Cell, key func(load.Cell) K) [][]load.Cell {
	var all [][]load.Cell
	for i, c := range cells {
		if i == 0 || key(c) != key(cells[i-1]) {
			all = append(all, nil)
		}
		all[len(all)-1] = append(all[len(all)-1], c)
	}
	return all
}

// comparisonGroups groups cells by operation and client count. Every group has the same targets in the same order.
func comparisonGroups(cells []load.Cell) [][]load.Cell {
	return groups(cells, func(c load.Cell) string { return c.Op + strconv.Itoa(c.Clients) })
}

// showComparison prints the comparison as Markdown, for pasting into the documentation.
func showComparison(w io.Writer, cells []load.Cell) error {
	var b strings.Builder
	b.WriteString("Operations per second. A ratio above 1 means that Understudy is faster:\n\n")
	compare(&b, cells,
		func(c load.Cell) string { return formatNumber(c.PerSec) },
		func(c load.Cell) float64 { return c.PerSec })
	b.WriteString("\nCPU time per operation in µs, servers + clients. " +
		"Ratios compare the servers; below 1, Understudy uses less:\n\n")
	compare(&b, cells,
		func(c load.Cell) string { return formatNumber(c.ServerCPU) + " + " + formatNumber(c.ClientCPU) },
		func(c load.Cell) float64 { return c.ServerCPU })
	for _, c := range cells {
		if c.Errors > 0 {
			fmt.Fprintf(&b, "\n%s %s, %d clients: %d requests failed.\n", c.Op, c.Name(), c.Clients, c.Errors)
		}
	}
	_, err := io.WriteString(w, b.String())
	return err
}

// compare writes one table. Each access path is compared with every other store, and with the same path in other
// builds.
func compare(b *strings.Builder, cells []load.Cell, text func(load.Cell) string, value func(load.Cell) float64) {
	for i, group := range comparisonGroups(cells) {
		header, row := []string{"", "clients"}, []string{group[0].Op, strconv.Itoa(group[0].Clients)}
		for _, c := range group {
			header, row = append(header, c.Name()), append(row, text(c))
		}
		for _, other := range group {
			for _, own := range group {
				if own.Rival == "" && other.Rival != "" && (other.Path == "" || other.Path == own.Path) {
					header = append(header, own.Path+" ÷ "+other.Rival)
					row = append(row, ratio(value(own), value(other)))
				}
			}
		}
		if i == 0 {
			fmt.Fprintf(b, "| %s |\n|---|%s\n", strings.Join(header, " | "), strings.Repeat("--:|", len(header)-1))
		}
		fmt.Fprintf(b, "| %s |\n", strings.Join(row, " | "))
	}
}

// unknown is the placeholder for a value that could not be measured.
const unknown = "?"

func ratio(a, b float64) string {
	if a <= 0 || b <= 0 {
		return unknown
	}
	return fmt.Sprintf("%.2f", a/b)
}

// formatNumber formats v with thousands separators, or with one decimal if it is small.
func formatNumber(v float64) string {
	if v <= 0 {
		return unknown
	}
	if v < 9.95 {
		return fmt.Sprintf("%.1f", v)
	}
	s := fmt.Sprintf("%.0f", v)
	for i := len(s) - 3; i > 0; i -= 3 {
		s = s[:i] + "," + s[i:]
	}
	return s
}
