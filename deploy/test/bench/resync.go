package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"slices"
	"strconv"
	"strings"
	"text/tabwriter"
	"time"

	"github.com/rs/zerolog"
	"github.com/spf13/pflag"

	"understudy.example/deploy/internal/cluster"
	"understudy.example/deploy/test/bench/internal/call"
	"understudy.example/deploy/test/bench/internal/resync"
)

// errClientsAffected is returned when the resync affected clients.
var errClientsAffected = errors.New("requests failed, writes were lost, or writers waited too long: see the results")

// resyncSettings holds the flags of bench resync.
type resyncSettings struct {
	common
	size       byteSize
	value      int
	clients    int
	readers    int
	path       string
	settleTime time.Duration
	duration   time.Duration
	timeout    time.Duration
	maxPause   time.Duration
	dir        string
}

func parseResync(args []string, help io.Writer) (s resyncSettings, err error) {
	s.size = 1 << 30
	fs := newFlags("resync", help, &s.common)
	fs.Var(&s.size, "size", "`bytes` of values in the map; accepts KiB, MiB and GiB")
	value := byteSize(4 << 10)
	fs.Var(&value, "value", "size of a value in `bytes`")
	fs.IntVar(&s.clients, "clients", 16, "`number` of writers")
	fs.IntVar(&s.readers, "readers", 2, "`number` of readers")
	fs.StringVar(&s.path, "through", "direct", "access path: `direct or monitor`")
	fs.DurationVar(&s.settleTime, "settle", 20*time.Second,
		"idle time after populating the map, to let disks drain their write caches")
	fs.DurationVar(&s.duration, "for", 10*time.Second, "load before the node is started, and once it is in sync")
	fs.DurationVar(&s.timeout, "limit", 5*time.Minute, "timeout for the node to catch up")
	fs.DurationVar(&s.maxPause, "pause", 0, "fail if a writer waits for longer than this once the node has been started (0: no limit)")
	fs.StringVar(&s.dir, "dir", "", "`directory` for temporary data on the disk to benchmark (default: the system temporary directory)")
	if err := s.parse(fs, args); err != nil {
		return s, err
	}
	s.value = int(value)
	switch {
	case s.nodes < 2:
		err = fmt.Errorf("%w: -nodes must be at least 2: one of them catches up from another", errUsage)
	case s.value < resync.MinValueBytes || s.value > 1<<20 || int64(s.size) < int64(s.value):
		err = fmt.Errorf("%w: -value must be %d to 1048576, and -size at least as much", errUsage, resync.MinValueBytes)
	case s.clients < 1 || s.readers < 0 || s.clients > 10_000 || s.readers > 10_000:
		err = fmt.Errorf("%w: -clients must be 1 to 10000, and -readers 0 to 10000", errUsage)
	case s.path != "direct" && s.path != "monitor":
		err = fmt.Errorf("%w: -through %q is invalid: must be direct or monitor", errUsage, s.path)
	case s.duration <= 0 || s.timeout <= 0 || s.maxPause < 0 || s.settleTime < 0:
		err = fmt.Errorf("%w: -for and -limit must be positive, and -pause and -settle not negative", errUsage)
	}
	return s, err
}

// byteSize is a flag value that holds a size in bytes.
type byteSize int64

var units = []struct {
	name  string
	bytes int64
}{{"GiB", 1 << 30}, {"MiB", 1 << 20}, {"KiB", 1 << 10}, {"", 1}}

var _ pflag.Value = (*byteSize)(nil)

func (b *byteSize) String() string {
	for _, u := range units {
		if *b != 0 && int64(*b)%u.bytes == 0 {
			return strconv.FormatInt(int64(*b)/u.bytes, 10) + u.name
		}
	}
	return "0"
}

// Type implements [pflag.Value].
func (b *byteSize) Type() string { return "bytes" }

// Set implements [pflag.Value].
func (b *byteSize) Set(s string) error {
	for _, u := range units {
		digits, ok := strings.CutSuffix(s, u.name)
		if !ok {
			continue
		}
		n, err := strconv.ParseInt(digits, 10, 64)
		if err != nil || n < 1 || n > 1<<40/u.bytes {
			return fmt.Errorf("%q is not a size from 1 to 1024GiB, such as 256MiB", s)
		}
		*b = byteSize(n * u.bytes)
		return nil
	}
	return nil
}

func runResync(ctx context.Context, args []string, stdout, stderr io.Writer) error {
	s, err := parseResync(args, stdout)
	if err != nil {
		return err
	}
	dir, err := os.MkdirTemp(s.dir, "understudy-resync-")
	if err != nil {
		return fmt.Errorf("create temporary directory: %w", err)
	}
	defer os.RemoveAll(dir)
	c, cleanup, err := newResyncCluster(ctx, dir, s.nodes)
	if err != nil {
		return err
	}
	defer cleanup()
	report, err := c.measure(ctx, s, stderr)
	if err != nil {
		return err
	}
	if err := c.print(report, s.format, stdout); err != nil {
		return err
	}
	if report.Failed > 0 || len(report.Mismatches) > 0 || (s.maxPause > 0 && report.MaxWait > s.maxPause) {
		return errClientsAffected
	}
	return nil
}

// resyncCluster is a cluster in which one node is down and rejoins empty.
type resyncCluster struct {
	*cluster.Cluster
	primary   string // the primary's address
	emptyNode string // name of the empty node
}

// newResyncCluster starts a cluster, stops one standby and deletes its data.
func newResyncCluster(ctx context.Context, dir string, nodes int) (c resyncCluster, cleanup func(), err error) {
	binaries, err := cluster.Build(ctx)
	if err != nil {
		return c, nil, err
	}
	c.Cluster, err = cluster.Start(ctx, cluster.Options{
		Binaries: binaries, Nodes: nodes, Monitors: 1, Dir: dir, Log: zerolog.Nop(),
		// Prevent a spare from replacing the stopped node.
		MonitorFlags: []string{"-replace-after", "0"},
	})
	if err != nil {
		return c, nil, err
	}
	if err := c.wipeStandby(ctx); err != nil {
		c.Close()
		return c, nil, err
	}
	return c, c.Close, nil
}

func (c *resyncCluster) wipeStandby(ctx context.Context) error {
	readyCtx, cancel := context.WithTimeout(ctx, readyTimeout)
	defer cancel()
	if err := c.WaitReady(readyCtx); err != nil {
		return err
	}
	status, err := c.Status(ctx)
	if err != nil {
		return err
	}
	name, address, err := primary(status)
	if err != nil {
		return err
	}
	c.primary = address
	for _, n := range c.Nodes() {
		if n != name {
			c.emptyNode = n
		}
	}
	if err := c.Terminate(c.emptyNode); err != nil {
		return err
	}
	return os.RemoveAll(c.DataDir(c.emptyNode))
}

// InSync implements [resync.Cluster].
func (c *resyncCluster) InSync(ctx context.Context) (bool, error) {
	status, err := c.Status(ctx)
	return err == nil && len(status.Maps) > 0 && slices.Contains(status.Maps[0].InSync, c.emptyNode), err
}

// Join implements [resync.Cluster].
func (c *resyncCluster) Join() error { return c.Start(c.emptyNode) }

// Processes implements [resync.Cluster].
func (c *resyncCluster) Processes() []resync.Process {
	var all []resync.Process
	for _, p := range c.Cluster.Processes() {
		all = append(all, resync.Process{Name: p.Name, PID: p.PID, Dir: c.DataDir(p.Name)})
	}
	return all
}

func (c *resyncCluster) measure(ctx context.Context, s resyncSettings, stderr io.Writer) (*resync.Report, error) {
	keys := resync.NewKeys(int64(s.size), s.value)
	start := time.Now()
	if err := keys.Fill(ctx, c.primary); err != nil {
		return nil, err
	}
	fmt.Fprintf(stderr, "filled with %s in %.1f s\n", s.size.String(), time.Since(start).Seconds())
	select {
	case <-ctx.Done():
		return nil, ctx.Err()
	case <-time.After(s.settleTime):
	}
	address := c.primary
	if s.path == "monitor" {
		address = strings.TrimPrefix(c.MonitorURL(), "http://")
	}
	report, err := resync.Run(ctx, resync.Options{
		Cluster: c, Keys: keys, Writers: s.clients, Readers: s.readers, Duration: s.duration, Timeout: s.timeout,
		Open:     func() call.Caller { return call.NewHTTP(call.FixedTarget(address), loadTimeout) },
		OnSecond: func(sec resync.Sample) { c.printSecond(stderr, sec) },
	})
	if err != nil {
		return nil, err
	}
	convergeCtx, cancel := context.WithTimeout(ctx, s.timeout)
	defer cancel()
	if err := c.WaitConverged(convergeCtx); err != nil {
		return nil, err
	}
	for _, n := range c.Nodes() {
		mismatches, err := keys.Check(ctx, strings.TrimPrefix(c.URL(n), "http://"))
		if err != nil {
			return nil, err
		}
		for _, w := range mismatches {
			report.Mismatches = append(report.Mismatches, n+": "+w)
		}
	}
	report.Restart, err = c.restart(convergeCtx)
	return report, err
}

// restart kills and restarts the node, and returns the seconds it takes to get back in sync.
func (c *resyncCluster) restart(ctx context.Context) (float64, error) {
	if err := c.Kill(c.emptyNode); err != nil {
		return 0, err
	}
	for inSync := true; inSync; {
		time.Sleep(retryInterval) // InSync fails once ctx is done
		var err error
		inSync, err = c.InSync(ctx)
		if err != nil {
			return 0, err
		}
	}
	start := time.Now()
	if err := c.Join(); err != nil {
		return 0, err
	}
	if err := c.WaitReady(ctx); err != nil {
		return 0, err
	}
	return time.Since(start).Seconds(), nil
}

// printSecond prints the results for one second.
func (c *resyncCluster) printSecond(w io.Writer, s resync.Sample) {
	fmt.Fprintf(w, "%s: %d writes, longest %.0f ms, longest pause %.0f ms, memory %s\n",
		s.Phase, s.Writes, s.MaxLatency.Seconds()*1e3, s.Pause.Seconds()*1e3, c.formatSizes(s.Memory))
}

// formatSizes formats one size per process.
func (c *resyncCluster) formatSizes(bytes []int64) string {
	var parts []string
	for i, p := range c.Processes() {
		if i < len(bytes) {
			parts = append(parts, fmt.Sprintf("%s %d MiB", p.Name, bytes[i]>>20))
		}
	}
	return strings.Join(parts, ", ")
}

func (c *resyncCluster) print(r *resync.Report, format string, stdout io.Writer) error {
	if format == "json" {
		return writeJSON(stdout, r)
	}
	t := tabwriter.NewWriter(stdout, 0, 0, 2, ' ', tabwriter.AlignRight)
	fmt.Fprintln(t, "phase\ts\twrites/s\tp50 ms\tp99 ms\tmax ms\tpause ms\treads/s\tp99 ms\tmax ms\t")
	for _, p := range r.Phases {
		fmt.Fprintf(t, "%s\t%.1f\t%.0f\t%.1f\t%.1f\t%.1f\t%.1f\t%.0f\t%.1f\t%.1f\t\n", p.Phase, p.Seconds,
			p.Writes.PerSec, p.Writes.P50, p.Writes.P99, p.Writes.Max, p.Pause, p.Reads.PerSec, p.Reads.P99, p.Reads.Max)
	}
	if err := t.Flush(); err != nil {
		return err
	}
	for _, p := range r.Phases {
		fmt.Fprintf(stdout, "%s: memory %s; disk %s\n", p.Phase, c.formatSizes(p.Memory), c.formatSizes(p.Disk))
	}
	fmt.Fprintf(stdout, "in sync after %.1f s; writers' longest pause %.1f ms, longest write %.1f ms; failed %d %s; wrong %d %s\nkilled and restarted: in sync after %.1f s\n",
		r.InSync, r.Pause, r.Longest, r.Failed, r.Failure, len(r.Mismatches), strings.Join(r.Mismatches, "; "), r.Restart)
	return nil
}
