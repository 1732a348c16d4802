package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"time"

	"understudy.example/deploy/test/bench/internal/rival"
	"understudy.example/deploy/test/bench/internal/trials"
)

// errInconsistent is returned when the cluster violated a consistency guarantee.
var errInconsistent = errors.New("found lost writes, duplicated writes or stale reads: see the results")

// failoverSettings holds the flags of bench failover.
type failoverSettings struct {
	common
	trials.Options
	kinds, paths, against []string
}

func parseFailover(args []string, help io.Writer) (s failoverSettings, err error) {
	fs := newFlags("failover", help, &s.common)
	kinds := fs.String("kinds", "kill,stop,cut,term,switchover",
		"faults to inject into the primary: `kill,stop,cut,term,switchover,both,witness`; "+
			"both also kills the leader of three monitors while clients use another, "+
			"and witness stops the primary and the leader of two monitors with a bucket")
	paths := fs.String("ways", "monitor",
		"client access paths (the Go library, or HTTP to the others): `monitor,standby,library,proxy`, or none")
	against := fs.String("against", "",
		"other stores to compare with, if installed: `redis,etcd,etcd-fast`")
	fs.IntVar(&s.Trials, "trials", 10, "`number` of trials per fault kind and access path")
	fs.IntVar(&s.Writers, "writers", 16, "`number` of writers; half of them increment a counter with compare-and-swap")
	fs.IntVar(&s.Readers, "readers", 16, "`number` of readers")
	fs.DurationVar(&s.ThinkTime, "think", 2*time.Millisecond, "delay between a client's requests")
	fs.DurationVar(&s.SettleTime, "settle", 500*time.Millisecond, "duration of load before each fault, plus up to 100% jitter")
	fs.DurationVar(&s.Downtime, "down", 3*time.Second, "duration of a stop or cut fault")
	fs.DurationVar(&s.Cooldown, "after", 200*time.Millisecond, "duration of load after all replicas are back in sync")
	fs.DurationVar(&s.Timeout, "limit", 30*time.Second, "timeout for the failover and for the node's recovery")
	s.secureFlag(fs)
	if err := s.parse(fs, args); err != nil {
		return s, err
	}
	return s, s.check(*kinds, *paths, *against)
}

func (s *failoverSettings) check(kinds, paths, against string) (err error) {
	if s.kinds, err = parseChoices("kinds", kinds, trials.KindNames()...); err != nil {
		return err
	}
	if paths != "none" {
		if s.paths, err = parseChoices("ways", paths, accessPathNames()...); err != nil {
			return err
		}
	}
	if against != "" {
		if s.against, err = parseChoices("against", against, rival.Names()...); err != nil {
			return err
		}
	}
	switch {
	case s.Trials < 1 || s.Writers < 1 || s.Readers < 0:
		return fmt.Errorf("%w: -trials and -writers must be at least 1, and -readers not negative", errUsage)
	case s.ThinkTime < 0 || s.SettleTime < 0 || s.Downtime < 0 || s.Cooldown < 0 || s.Timeout <= 0:
		return fmt.Errorf("%w: no duration may be negative, and -limit must be positive", errUsage)
	case s.nodes < 2:
		return fmt.Errorf("%w: -nodes must be at least 2, so that a standby can take over", errUsage)
	}
	return nil
}

func runFailover(ctx context.Context, args []string, stdout, stderr io.Writer) error {
	s, err := parseFailover(args, stdout)
	if err != nil {
		return err
	}
	var rows []trials.Row
	var errs []error
	for _, plan := range s.plans() {
		row, err := plan.run(ctx, stderr)
		if err != nil {
			errs = append(errs, fmt.Errorf("%s, %s: %w", row.Kind, row.Path, err))
		}
		if len(row.Trials) > 0 {
			row.Summarize()
			rows = append(rows, row)
		}
		if ctx.Err() != nil {
			break
		}
	}
	errs = append(errs, show(stdout, rows, s.format)) // print partial results even after an error
	if err := errors.Join(errs...); err != nil {
		return err
	}
	if slices.ContainsFunc(rows, func(r trials.Row) bool { return !r.Rival && r.Summary.HasViolations() }) {
		return errInconsistent
	}
	return nil
}

func show(w io.Writer, rows []trials.Row, format string) error {
	if format == "json" {
		return writeJSON(w, append([]trials.Row{}, rows...))
	}
	if len(rows) == 0 {
		return nil
	}
	return trials.Show(w, rows)
}

// plan describes one result row to be measured.
type plan struct {
	trials.Options
	path    string
	isRival bool
	nodes   int

	secure bool
}

// plans lists the rows to measure: the cluster over each access path, then the other stores, which support only
// signal-based faults.
func (s *failoverSettings) plans() []plan {
	var all []plan
	add := func(path string, kind trials.Kind, rival bool) {
		p := plan{Options: s.Options, path: path, isRival: rival, nodes: s.nodes, secure: s.secure}
		p.Kind, p.Prefix = kind, "bench/"
		all = append(all, p)
	}
	for _, name := range s.kinds {
		kind := trials.KindByName(name)
		for _, path := range s.paths {
			add(path, kind, false)
		}
		for _, rival := range s.against {
			if kind.SignalOnly {
				add(rival, kind, true)
			}
		}
	}
	return all
}

// run measures one row on a fresh cluster. The logs are preserved on failure.
func (p plan) run(ctx context.Context, progress io.Writer) (row trials.Row, err error) {
	row = trials.Row{Kind: p.Kind.Name, Path: p.path, Rival: p.isRival}
	dir, remove, err := tempDir()
	if err != nil {
		return row, err
	}
	err = p.measure(ctx, dir, &row, progress)
	switch {
	case errors.Is(err, rival.ErrNotFound):
		fmt.Fprintf(progress, "%s, %s: skipped: %s\n", row.Kind, row.Path, err)
		err = nil
	case err != nil && ctx.Err() == nil:
		return row, fmt.Errorf("%w (the logs are in %s)", err, dir)
	}
	remove()
	return row, err
}

func (p *plan) measure(ctx context.Context, dir string, row *trials.Row, progress io.Writer) error {
	open := p.openCluster
	if p.isRival {
		open = p.openRival
	}
	c, cleanup, err := open(ctx, dir)
	if err != nil {
		return err
	}
	defer cleanup()
	return trials.Run(ctx, c, p.Options, func(t trials.Trial) {
		row.Trials = append(row.Trials, t)
		fmt.Fprintf(progress, "%s, %s, trial %d: %s to %s: longest pause %.0f ms, %d failed, %d lost, %d doubled, %d stale\n", row.Kind, row.Path,
			len(row.Trials), t.Victim, t.Successor, t.MaxPause(), t.Failed, len(t.Lost), len(t.Duplicated), len(t.Stale))
		if p.isRival {
			return // other stores fail requests by design
		}
		for _, example := range t.Examples {
			fmt.Fprintln(progress, "  "+example)
		}
	})
}
