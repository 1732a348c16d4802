// Command launcher runs a local cluster. It is compiled and executed by go run ./deploy/local, and expects the monitor,
// appnode and client binaries in its own directory.
//
// main.go starts and stops the cluster, settings.go defines the flags, clients.go generates background load, and
// printer.go prints events. machines.go adds the output specific to -bucket.
package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/signal"
	"path/filepath"
	"slices"
	"sync"
	"syscall"
	"time"

	"github.com/spf13/pflag"

	"understudy.example/deploy/internal/cluster"
	"understudy.example/pkg/daemon"
	"understudy.example/pkg/sys/spool"
	"understudy.example/pkg/transport/wire"
)

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	self, err := os.Executable()
	if err == nil {
		out := spool.New(os.Stdout) // a suspended terminal must not block the cluster
		var w io.Writer = out
		if isTerminal(os.Stdout) {
			w = &footer{w: out}
		}
		err = run(ctx, cluster.BinariesIn(filepath.Dir(self)), os.Args[1:], w)
		out.Close()
	}
	stop()
	switch {
	case errors.Is(err, pflag.ErrHelp):
	case errors.As(err, new(usageError)):
		fmt.Fprintln(os.Stderr, "local: "+err.Error())
		os.Exit(2)
	case err != nil:
		fmt.Fprintln(os.Stderr, "local: "+err.Error())
		os.Exit(1)
	}
}

// readyTimeout bounds each step of the startup, such as the creation of one map.
const readyTimeout = 15 * time.Second

// run parses args and runs the cluster until ctx is done.
func run(ctx context.Context, binaries cluster.Binaries, args []string, stdout io.Writer) error {
	s, err := parseSettings(args, stdout)
	if err != nil {
		return err
	}
	return runCluster(ctx, s, cluster.Options{
		Binaries:          binaries,
		Nodes:             s.nodes,
		Monitors:          s.monitors,
		ReplicationFactor: s.replicas,
		MonitorFlags:      []string{"-topology", s.topology, "-reads", s.reads},
		Dir:               s.dir,
		ConfirmMoves:      s.dir != "", // a persistent directory may have been used with another -port
		Port:              s.port,
		RespawnDelay:      s.respawn,
		Profile:           s.profile,
		Secure:            s.secure,
		Bucket:            s.bucket,
	}, stdout)
}

// runCluster starts a cluster, prints its events until ctx is done, and stops it. A temporary directory is then
// removed, unless startup failed and the user needs the logs.
func runCluster(ctx context.Context, s settings, opts cluster.Options, stdout io.Writer) error {
	start := time.Now()
	out := &printer{w: stdout}
	log, err := daemon.NewLogger(out, "json", "info")
	if err != nil {
		return err
	}
	opts.Log, opts.OnMonitorLine = log, out.monitorLine
	c, err := cluster.Start(ctx, opts)
	if err != nil {
		return err
	}
	defer c.Close()

	err = prepareMaps(ctx, c, s.maps)
	var proxy cluster.Proxy
	if err == nil {
		proxy, err = startProxy(ctx, c, opts.Port)
	}
	stopClients := func() {}
	if err == nil && !s.quiet {
		stopClients = startClients(ctx, c, log)
	}
	switch {
	case err == nil:
		out.printBanner(c, proxy, filepath.Dir(opts.Binaries.Client))
		out.printReady(s, time.Since(start))
		out.follow(ctx, c)
		stopClients()
	case !errors.Is(ctx.Err(), context.Canceled): // not interrupted by the user
		return err // preserves the logs
	}
	fmt.Fprintln(stdout, "\nstopping the monitors, then the nodes")
	c.Close()
	if opts.Dir == "" {
		return os.RemoveAll(c.Dir())
	}
	return nil
}

// proxyMap is the proxy's map, because the map default has the sample's read-only keys and cannot be flushed.
const proxyMap = "redis"

// startProxy starts a local proxy on the port below the first monitor's. That leaves the proxy's default port to one that
// the user starts.
func startProxy(ctx context.Context, c *cluster.Cluster, monitorPort int) (cluster.Proxy, error) {
	ctx, cancel := context.WithTimeout(ctx, readyTimeout)
	defer cancel()
	return c.StartProxy(ctx, cluster.ProxyOptions{
		Name:  "proxy",
		Port:  max(0, monitorPort-1),
		Flags: []string{"--map", proxyMap},
	})
}

// prepareMaps creates the proxy's map and the named maps, and waits until every map is in sync.
func prepareMaps(ctx context.Context, c *cluster.Cluster, names []string) error {
	if err := waitReady(ctx, c); err != nil {
		return err
	}

	if !slices.Contains(names, proxyMap) {
		names = append([]string{proxyMap}, names...)
	}
	if err := createMaps(ctx, c, names); err != nil {
		return err
	}

	// A new map may serve requests before its standby has joined.
	return waitReady(ctx, c)
}

func waitReady(ctx context.Context, c *cluster.Cluster) error {
	ctx, cancel := context.WithTimeout(ctx, readyTimeout)
	defer cancel()
	return c.WaitMonitorReady(ctx)
}

// maxConcurrentCreates limits concurrent map creation.
const maxConcurrentCreates = 16

// createMaps creates any of the named maps that do not exist yet.
func createMaps(ctx context.Context, c *cluster.Cluster, names []string) error {
	status, err := c.Status(ctx)
	if err != nil {
		return err
	}
	names = slices.DeleteFunc(slices.Clone(names), func(name string) bool {
		return slices.ContainsFunc(status.Maps, func(m wire.MapStatus) bool { return m.Name == name })
	})
	var wg sync.WaitGroup
	slots, errs := make(chan struct{}, maxConcurrentCreates), make([]error, len(names))
	for i, name := range names {
		slots <- struct{}{}
		wg.Go(func() {
			defer func() { <-slots }()
			ctx, cancel := context.WithTimeout(ctx, readyTimeout)
			defer cancel()
			errs[i] = c.CreateMap(ctx, name)
		})
	}
	wg.Wait()
	return errors.Join(errs...)
}
