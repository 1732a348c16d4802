package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"
	"strconv"
	"strings"
	"text/tabwriter"

	"github.com/spf13/pflag"

	"understudy.example/deploy/test/bench/internal/load"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

// errFailedRequests is returned when any fixed-rate request failed.
var errFailedRequests = errors.New("requests failed: see the results for counts and examples")

// maxRate exceeds what any machine of this class can serve.
const maxRate = 1_000_000

// parseRates parses a list of the form write=100,read=1000.
func parseRates(list string) ([]load.Rate, error) {
	var all []load.Rate
	known := []string{load.Read, load.StaleRead, load.Write, load.KeyWrite}
	for item := range strings.SplitSeq(list, ",") {
		op, text, _ := strings.Cut(item, "=")
		n, err := strconv.Atoi(text)
		if !slices.Contains(known, op) || err != nil || n < 1 || n > maxRate {
			return nil, fmt.Errorf("%w: -rates: %q is not of the form write=100: %s, 1 to %d a second",
				errUsage, item, strings.Join(known, ", "), maxRate)
		}
		all = append(all, load.Rate{Op: op, PerSec: n})
	}
	return all, nil
}

// checkRates rejects closed-loop flags combined with -rates.
func checkRates(fs *pflag.FlagSet) (err error) {
	fs.Visit(func(f *pflag.Flag) {
		if slices.Contains([]string{"clients", "through", "ops", "against", "rounds", "plot"}, f.Name) {
			err = fmt.Errorf("%w: -%s cannot be used with -rates, which specifies its own operations and goes through the monitor", errUsage, f.Name)
		}
	})
	return err
}

// rateResult is a rate's result together with its load imbalance.
type rateResult struct {
	load.RateResult
	Imbalance float64 `json:"uneven"` // largest relative deviation from an equal share
}

// measureRates runs all rates concurrently through the monitor.
func measureRates(ctx context.Context, s loadSettings, status wire.Cluster, stdout io.Writer) error {
	measured, err := load.RunRates(ctx, s.Options, s.rates)
	if err != nil {
		return err
	}
	flows := make([]rateResult, len(measured))
	failed := false
	for i, f := range measured {
		if reads := f.Op == load.Read || f.Op == load.StaleRead; reads && status.Settings.Reads == protocol.ReadsSpread {
			addIdleNodes(f.Nodes, status.Maps[0].InSync)
		}
		flows[i] = rateResult{f, f.Imbalance()}
		failed = failed || f.Failed > 0
	}
	if err := showRates(stdout, flows, s.format); err != nil {
		return err
	}
	if failed {
		return errFailedRequests
	}
	return nil
}

// addIdleNodes adds zero counts for nodes that should have served requests but did not.
func addIdleNodes(counts map[string]int, names []string) {
	for _, name := range names {
		counts[name] += 0
	}
}

func showRates(w io.Writer, flows []rateResult, format string) error {
	if format == "json" {
		return writeJSON(w, flows)
	}
	t := tabwriter.NewWriter(w, 0, 0, 2, ' ', tabwriter.AlignRight)
	fmt.Fprintln(t, "op\tper s\tsucceeded\tfailed\tp50 µs\tp99 µs\tp999 µs\tmax µs\tuneven\t")
	for _, f := range flows {
		fmt.Fprintf(t, "%s\t%d\t%d\t%d\t%.0f\t%.0f\t%.0f\t%.0f\t%.2f %%\t\n",
			f.Op, f.Rate, f.Requests, f.Failed, f.P50, f.P99, f.P999, f.Max, 100*f.Imbalance)
	}
	if err := t.Flush(); err != nil {
		return err
	}
	for _, f := range flows {
		fmt.Fprintf(w, "%s: served by", f.Op)
		for _, name := range slices.Sorted(maps.Keys(f.Nodes)) {
			fmt.Fprintf(w, " %s %d", name, f.Nodes[name])
		}
		fmt.Fprintln(w)
		if f.Failed > 0 {
			fmt.Fprintf(w, "%s: a failure %s\n", f.Op, f.Example)
		}
	}
	return nil
}
