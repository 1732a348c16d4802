package main

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"os"
	"slices"
	"strings"
	"text/tabwriter"
	"time"

	"understudy.example/deploy/internal/cluster"
	"understudy.example/deploy/test/bench/internal/call"
	"understudy.example/deploy/test/bench/internal/load"
	"understudy.example/deploy/test/bench/internal/rival"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
	"understudy.example/pkg/understudy"
)

// loadTimeout bounds a request. Buffered requests complete within this time.
const loadTimeout = requestTimeout

// loadSettings holds the flags of bench load.
type loadSettings struct {
	common
	load.Options
	monitor string
	binDir  string   // directory of binaries; "" to build them
	against []string // names of other stores and directories of other builds
	plot    string   // output file; "" for none
	reads   string
	paths   []string
	rates   []load.Rate // if set, run open-loop instead of closed-loop
}

func parseLoad(args []string, help io.Writer) (s loadSettings, err error) {
	fs := newFlags("load", help, &s.common)
	fs.StringVar(&s.monitor, "monitor", "", "`host:port` of a running cluster's monitor, instead of starting one")
	fs.StringVar(&s.reads, "reads", "", "read routing in the started cluster: `primary or spread`")
	rates := fs.String("rates", "",
		"run open-loop through the monitor at these concurrent rates: `write=100,read=1000`; fails if any request fails")
	clients := fs.String("clients", "1,16,64,256", "`numbers` of clients")
	through := fs.String("through", "direct,monitor,library",
		"access paths: `direct,monitor,library,proxy,proxy-redis`; the last two are HTTP and Redis clients of a local proxy")
	ops := fs.String("ops", "read,write", "operations: "+
		"`read,stale-read,write,key-write,ttl-write,touch,increment,count,limit,queue,long-queue,hash,sorted-set,insert,cache-insert`; "+
		"stale-read skips the read-index round, key-write uses a client-supplied idempotency key, "+
		"increment uses a single key, count increments many, limit runs a rate limiter's Redis script, "+
		"insert sets new Redis keys, cache-insert does so in a full cache of Understudy, and the rest use Redis collections")
	against := fs.String("against", "", "stores to compare with: `redis,redis-default,etcd,etcd-http,./dir`; "+
		"redis waits for its disk and a replica, redis-default for neither, and "+
		"a directory must contain another build's monitor and appnode")
	fs.StringVar(&s.binDir, "programs", "", "`directory` with the monitor and appnode to start, instead of building them")
	fs.StringVar(&s.plot, "plot", "", "plot throughput to this SVG `file`")
	fs.IntVar(&s.Rounds, "rounds", 1, "`number` of rounds; results are medians")
	fs.DurationVar(&s.WarmUp, "warm-up", 200*time.Millisecond, "load before each measurement")
	fs.DurationVar(&s.Duration, "for", 3*time.Second, "duration of each measurement")
	fs.IntVar(&s.ValueSize, "value", 100, "size of a value in `bytes`")
	fs.IntVar(&s.Keys, "keys", 1000, "`number` of distinct keys")
	s.secureFlag(fs)
	if err := s.parse(fs, args); err != nil {
		return s, err
	}
	if *rates != "" {
		if s.rates, err = parseRates(*rates); err != nil {
			return s, err
		}
		if err = checkRates(fs); err != nil {
			return s, err
		}
		*through = "monitor"
	}
	if s.reads != "" {
		if _, err = parseChoices("reads", s.reads, protocol.ReadsPrimary, protocol.ReadsSpread); err != nil {
			return s, err
		}
	}
	if s.monitor != "" && s.secure {
		return s, fmt.Errorf("%w: -secure applies only to a cluster that bench starts", errUsage)
	}
	if s.monitor != "" && s.reads != "" {
		return s, fmt.Errorf("%w: -reads applies only to a cluster that bench starts; use understudy config set reads=spread for a running one", errUsage)
	}
	if s.paths, err = parseChoices("through", *through, "direct", "monitor", "library", proxyPath, redisPath); err != nil {
		return s, err
	}
	allOps := append([]string{
		load.Read, load.StaleRead, load.Write, load.KeyWrite, load.TTLWrite, load.Touch, load.Increment, load.Count,
	}, load.RedisOps...)
	if s.Ops, err = parseChoices("ops", *ops, allOps...); err != nil {
		return s, err
	}
	if err := s.checkPaths(); err != nil {
		return s, err
	}
	if s.Clients, err = parseInts("clients", *clients, maxClients); err != nil {
		return s, err
	}
	if s.Duration <= 0 || s.WarmUp < 0 || s.ValueSize < 0 || s.ValueSize > 1<<20 || s.Keys < 1 || s.Rounds < 1 {
		return s, fmt.Errorf("%w: -for must be positive, -value 0 to 1048576, and -keys and -rounds at least 1", errUsage)
	}
	if s.monitor != "" && s.binDir != "" {
		return s, fmt.Errorf("%w: -programs applies only to a cluster that bench starts", errUsage)
	}
	if s.binDir != "" {
		if err := checkBuild(s.binDir); err != nil {
			return s, err
		}
	}
	if *against != "" {
		s.against = strings.Split(*against, ",")
	}
	return s, s.checkAgainst()
}

// The access paths through a local proxy.
const (
	proxyPath = "proxy"
	redisPath = "proxy-redis"
)

func (s *loadSettings) usesProxy() bool {
	return slices.Contains(s.paths, proxyPath) || slices.Contains(s.paths, redisPath)
}

// checkPaths rejects operations that an access path cannot perform.
func (s *loadSettings) checkPaths() error {
	redisOp := slices.IndexFunc(s.Ops, func(op string) bool { return slices.Contains(load.RedisOps, op) })
	switch {
	case s.usesProxy() && s.monitor != "":
		return fmt.Errorf("%w: a proxy applies only to a cluster that bench starts", errUsage)
	case redisOp >= 0 && !slices.Equal(s.paths, []string{redisPath}):
		return fmt.Errorf("%w: -ops %s requires -through %s", errUsage, s.Ops[redisOp], redisPath)
	case slices.Contains(s.Ops, load.KeyWrite) && slices.Contains(s.paths, redisPath):
		return fmt.Errorf("%w: -through %s has no idempotency keys: omit -ops %s", errUsage, redisPath, load.KeyWrite)
	}
	return nil
}

func runLoad(ctx context.Context, args []string, stdout, stderr io.Writer) error {
	s, err := parseLoad(args, stdout)
	if err != nil {
		return err
	}
	ep, cleanup, err := loadSubject(ctx, s)
	if err != nil {
		return err
	}
	defer cleanup()
	targets, closeCallers, err := targets(s.paths, ep)
	if err != nil {
		return err
	}
	defer closeCallers()
	s.Targets = targets
	if len(s.rates) > 0 {
		return measureRates(ctx, s, ep.status, stdout)
	}
	for _, name := range s.against {
		rivalTargets, cleanup, err := s.startRival(ctx, name, stderr)
		if err != nil {
			return fmt.Errorf("start %s: %w", name, err)
		}
		defer cleanup()
		s.Targets = append(s.Targets, rivalTargets...)
	}
	return measureLoad(ctx, s, stdout, stderr)
}

// endpoint describes how to connect to the cluster under test.
type endpoint struct {
	status  wire.Cluster
	monitor string                                                  // address
	call    func(func(context.Context) (string, error)) call.Caller // creates an HTTP caller
	secret  string                                                  // secret file; "" for none
	servers []int                                                   // PIDs; nil if unknown
	proxy   cluster.Proxy                                           // zero unless an access path needs it
}

// loadSubject connects to the cluster given by -monitor, or starts a new one.
func loadSubject(ctx context.Context, o loadSettings) (ep endpoint, cleanup func(), err error) {
	if o.monitor != "" {
		ep.monitor, ep.call = o.monitor, func(target func(context.Context) (string, error)) call.Caller {
			return call.NewHTTP(target, loadTimeout)
		}
		ep.status, err = fetchStatus(ctx, o.monitor)
		return ep, func() {}, err
	}
	dir, remove, err := tempDir()
	if err != nil {
		return ep, nil, err
	}
	var flags []string
	if o.reads != "" {
		flags = []string{"-reads", o.reads}
	}
	s, stop, err := newSubject(ctx, dir, clusterSpec{nodes: o.nodes, secure: o.secure, binDir: o.binDir}, flags...)
	if err != nil {
		remove()
		return ep, nil, err
	}
	cleanup = func() {
		stop()
		remove()
	}
	if ep.status, err = s.Status(ctx); err != nil {
		cleanup()
		return ep, nil, err
	}
	ep.monitor, ep.call, ep.secret = s.monitorAddress(), s.caller, s.SecretFile()
	for _, p := range s.Processes() {
		ep.servers = append(ep.servers, p.PID)
	}

	if slices.Contains(o.Ops, load.CacheInsert) {
		if err := load.DeclareCache(ctx, understudy.Options{Monitors: []string{ep.monitor}, SecretFile: ep.secret}); err != nil {
			cleanup()
			return ep, nil, err
		}
	}
	if o.usesProxy() {
		if ep.proxy, err = s.startProxy(ctx); err != nil {
			cleanup()
			return ep, nil, err
		}
	}
	return ep, cleanup, nil
}

// fetchStatus fetches the cluster status from a running monitor.
func fetchStatus(ctx context.Context, monitor string) (status wire.Cluster, err error) {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://"+monitor+"/v1/status", nil)
	if err != nil {
		return status, err
	}
	res, err := http.DefaultClient.Do(req)
	if err != nil {
		return status, err
	}
	defer res.Body.Close()
	if err := json.NewDecoder(res.Body).Decode(&status); err != nil {
		return status, fmt.Errorf("read cluster status from %s: %w", monitor, err)
	}
	return status, nil
}

// targets returns a target for each access path. closeCallers releases the resources that their callers share.
func targets(paths []string, ep endpoint) (all []load.Target, closeCallers func(), err error) {
	_, address, err := primary(ep.status)
	if err != nil {
		return nil, nil, err
	}
	shared, closeCallers, err := library(ep.monitor, ep.secret)
	if err != nil {
		return nil, nil, err
	}
	at := func(address string) func() call.Caller {
		return func() call.Caller { return ep.call(call.FixedTarget(address)) }
	}
	open := map[string]func() call.Caller{
		"direct":  at(address),
		"monitor": at(ep.monitor),
		"library": shared,
		proxyPath: proxyCallers(ep.proxy),
		redisPath: func() call.Caller { return rival.NewRedisCaller(ep.proxy.Address) },
	}
	for _, path := range paths {
		target := load.Target{Path: path, Open: open[path], Servers: ep.servers}
		if path == proxyPath || path == redisPath { // Its CPU time counts as a server's, like the monitor's.
			target.Servers = append(slices.Clone(ep.servers), ep.proxy.PID)
		}
		all = append(all, target)
	}
	return all, closeCallers, nil
}

func measureLoad(ctx context.Context, s loadSettings, stdout, stderr io.Writer) error {
	var rounds []load.Cell
	err := load.Run(ctx, s.Options, func(c load.Cell) {
		rounds = append(rounds, c)
		fmt.Fprintf(stderr, "%s %s, %d clients: %.0f/s, CPU %s + %s µs\n",
			c.Op, c.Name(), c.Clients, c.PerSec, formatNumber(c.ServerCPU), formatNumber(c.ClientCPU))
	})
	if err != nil {
		return err
	}
	cells := load.Medians(rounds)
	switch {
	case s.format == "json":
		err = writeJSON(stdout, cells)
	case len(s.against) > 0:
		err = showComparison(stdout, cells)
	default:
		err = showLoad(stdout, cells)
	}
	if err != nil || s.plot == "" {
		return err
	}
	return os.WriteFile(s.plot, plot(cells), 0o644)
}

func showLoad(w io.Writer, cells []load.Cell) error {
	t := tabwriter.NewWriter(w, 0, 0, 2, ' ', tabwriter.AlignRight)
	fmt.Fprintln(t, "through\top\tclients\tops/s\tp50 µs\tp99 µs\tp999 µs\tmax µs\terrors\tserver CPU µs\tclient CPU µs\t")
	for _, c := range cells {
		fmt.Fprintf(t, "%s\t%s\t%d\t%.0f\t%.0f\t%.0f\t%.0f\t%.0f\t%d\t%s\t%s\t\n", c.Path, c.Op, c.Clients,
			c.PerSec, c.P50, c.P99, c.P999, c.Max, c.Errors, formatNumber(c.ServerCPU), formatNumber(c.ClientCPU))
	}
	return t.Flush()
}

func writeJSON(w io.Writer, v any) error {
	enc := json.NewEncoder(w)
	enc.SetIndent("", "  ")
	return enc.Encode(v)
}
