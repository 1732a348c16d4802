// Command launcher runs the cluster of go run ./deploy/local, which compiles it. It expects the
// cluster's programs in its own directory.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"os"
	"os/signal"
	"path/filepath"
	"slices"
	"sync"
	"syscall"
	"time"

	"understudy.example/deploy/internal/cluster"
	"understudy.example/pkg/daemon"
	"understudy.example/pkg/transport/wire"
)

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	self, err := os.Executable()
	if err == nil {
		out := daemon.NewOutput(os.Stdout) // the cluster goes on while the terminal is stopped
		var w io.Writer = out
		if isTerminal(os.Stdout) {
			w = &footer{w: out}
		}
		err = run(ctx, cluster.BinariesIn(filepath.Dir(self)), os.Args[1:], w)
		out.Close()
	}
	stop()
	switch {
	case errors.Is(err, flag.ErrHelp):
	case errors.As(err, new(usageError)):
		fmt.Fprintln(os.Stderr, "local: "+err.Error())
		os.Exit(2)
	case err != nil:
		fmt.Fprintln(os.Stderr, "local: "+err.Error())
		os.Exit(1)
	}
}

// readyWithin bounds the start of a cluster, and then the creation of each map.
const readyWithin = 15 * time.Second

// run starts a cluster, and prints its events until ctx ends.
func run(ctx context.Context, binaries cluster.Binaries, args []string, stdout io.Writer) error {
	s, err := parseSettings(args, stdout)
	if err != nil {
		return err
	}
	return keep(ctx, s, cluster.Options{
		Binaries: binaries,
		Nodes:    s.nodes, Monitors: s.monitors, WantCopies: s.copies,
		MonitorFlags: []string{"-topology", s.topology, "-reads", s.reads},
		Dir:          s.dir, Moved: s.dir != "", Port: s.port, Respawn: s.respawn, Profile: s.profile, Secure: s.secure,
	}, stdout)
}

// keep runs the cluster until ctx ends.
func keep(ctx context.Context, s settings, opts cluster.Options, stdout io.Writer) error {
	began := time.Now()
	out := &printer{w: stdout}
	log, err := daemon.NewLogger(out, "json", "info")
	if err != nil {
		return err
	}
	opts.Log, opts.Tell = log, out.monitorLine
	c, err := cluster.Start(ctx, opts)
	if err != nil {
		return err
	}
	defer c.Close()
	waiting, cancel := context.WithTimeout(ctx, readyWithin)
	defer cancel()
	err = c.WaitReady(waiting)
	if err == nil {
		err = createMaps(ctx, c, s.maps)
	}
	stopClients := func() {}
	if err == nil && !s.quiet {
		stopClients, err = startClients(ctx, c, log)
	}
	switch {
	case err == nil:
		out.begin(c, time.Since(began))
		out.follow(ctx, c)
		stopClients()
	case !errors.Is(ctx.Err(), context.Canceled): // not interrupted by the user
		return err // the logs are kept
	}
	fmt.Fprintln(stdout, "\nstopping the monitors, then the nodes")
	c.Close()
	if opts.Dir == "" {
		return os.RemoveAll(c.Dir())
	}
	return nil
}

// creating is how many maps are created at the same time.
const creating = 16

// createMaps creates the maps that are not there yet.
func createMaps(ctx context.Context, c *cluster.Cluster, names []string) error {
	view, err := c.View(ctx)
	if err != nil {
		return err
	}
	names = slices.DeleteFunc(slices.Clone(names), func(name string) bool {
		return slices.ContainsFunc(view.Maps, func(m wire.MapView) bool { return m.Name == name })
	})
	var running sync.WaitGroup
	places, errs := make(chan struct{}, creating), make([]error, len(names))
	for i, name := range names {
		places <- struct{}{}
		running.Go(func() {
			defer func() { <-places }()
			ctx, cancel := context.WithTimeout(ctx, readyWithin)
			defer cancel()
			errs[i] = c.CreateMap(ctx, name)
		})
	}
	running.Wait()
	return errors.Join(errs...)
}
