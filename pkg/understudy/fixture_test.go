package understudy

import (
	"context"
	"encoding/json"
	"net/http"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/testkit/fakemap"
	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/transport/httpx"
	"understudy.example/pkg/transport/routing"
	"understudy.example/pkg/transport/rpc"
	"understudy.example/pkg/transport/wire"
)

// fixture is a client and a fake cluster on an in-memory network, in virtual time.
type fixture struct {
	*Client
	t        *testing.T
	net      *memnet.Net
	data     *fakeCluster
	monitors map[string]*fakeMonitor
	stop     map[string]func() // by host
	serving  sync.WaitGroup
	log      logBuffer
}

// logBuffer collects the client's log, which is shown if the test fails.
type logBuffer struct {
	mu   sync.Mutex // guards text
	text strings.Builder
}

// Write implements [io.Writer].
func (l *logBuffer) Write(b []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.text.Write(b)
}

func (l *logBuffer) String() string {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.text.String()
}

// withFixture runs fn with nodes a and b and the given monitors. Node a is the primary, and the client has already
// discovered it.
func withFixture(t *testing.T, monitors []string, fn func(t *testing.T, f *fixture)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		f := &fixture{t: t, net: memnet.New(1), data: newFakeCluster(), monitors: map[string]*fakeMonitor{}, stop: map[string]func(){}}
		f.startNode("a")
		f.startNode("b")
		var addresses []string
		for _, m := range monitors {
			f.monitors[m] = &fakeMonitor{}
			addresses = append(addresses, m+":8080")
		}
		f.failover("a")
		for _, m := range monitors {
			f.startMonitor(m)
		}
		var err error
		f.Client, err = Open(Options{Monitors: addresses, Dial: f.net.Host("client").Dial, Log: zerolog.New(&f.log)})
		require.NoError(t, err)
		defer f.shutdown()
		synctest.Wait() // the client connects in the background
		fn(t, f)
	})
}

// shutdown stops all processes and checks that the client has not leaked connections.
func (f *fixture) shutdown() {
	f.Close()
	f.net.HealAll()
	for name := range f.monitors {
		f.net.Unfreeze(name)
		f.net.Host(name) // a powered-off host keeps its connections until it restarts
	}
	for _, stop := range f.stop {
		stop()
	}
	f.serving.Wait()
	synctest.Wait()
	if f.t.Failed() {
		f.t.Log(f.log.String())
	} else {
		require.Zero(f.t, f.net.OpenConnections(), "leaked connections")
	}
	f.net.Close()
}

// run serves h at address.
func (f *fixture) run(address string, h http.Handler, cleanup func()) {
	host, _, _ := strings.Cut(address, ":")
	ln, err := f.net.Host(host).Listen(f.t.Context(), address)
	require.NoError(f.t, err)
	srv := &http.Server{Handler: h, ReadHeaderTimeout: time.Second}
	f.serving.Go(func() { _ = srv.Serve(ln) })
	f.stop[host] = func() {
		delete(f.stop, host)
		_ = srv.Close()
		cleanup()
	}
}

func (f *fixture) startNode(name string) {
	h, stop := f.data.start(name)
	f.run(name+":8081", h, stop)
}

func (f *fixture) startMonitor(name string) {
	h, stop := f.monitors[name].start(f.net.Host(name))
	f.run(name+":8080", h, stop)
}

// crash terminates a host's process like kill -9.
func (f *fixture) crash(host string) {
	f.net.Crash(host)
	f.stop[host]()
}

// announce makes every monitor announce node as the primary for epoch.
func (f *fixture) announce(node string, epoch protocol.Epoch) {
	for _, m := range f.monitors {
		m.announce(node, epoch)
	}
}

// failover promotes the given node.
func (f *fixture) failover(to string) { f.announce(to, f.data.promote(to)) }

func (f *fixture) put(key string) {
	f.t.Helper()
	_, err := f.Put(f.t.Context(), key, []byte(key))
	require.NoError(f.t, err)
}

// fakeCluster holds the cluster's map and its current primary. All nodes share one [fakemap.Map], so a new primary has
// every write.
type fakeCluster struct {
	*fakemap.Map

	mu             sync.Mutex // guards the fields below
	primary        string
	epoch          protocol.Epoch
	writes         map[protocol.MapID]int   // applied writes per map
	duplicates     int                      // deduplicated retries
	shortPages     bool                     // return one entry per page, even with a limit
	compactedReads int                      // number of upcoming reads at a revision that fail as compacted
	hook           func(stage, node string) // if set, called at each stage of a request
}

func newFakeCluster() *fakeCluster {
	return &fakeCluster{Map: fakemap.New(""), writes: map[protocol.MapID]int{}}
}

// promote makes the named node the primary of the next epoch.
func (c *fakeCluster) promote(name string) protocol.Epoch {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.primary = name
	c.epoch++
	c.TakeOver(name)
	return c.epoch
}

func (c *fakeCluster) setHook(fn func(stage, node string)) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.hook = fn
}

func (c *fakeCluster) stage(name, node string) {
	c.mu.Lock()
	fn := c.hook
	c.mu.Unlock()
	if fn != nil {
		fn(name, node)
	}
}

// counts returns the number of applied writes and deduplicated retries.
func (c *fakeCluster) counts() (applied, duplicates int) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, n := range c.writes {
		applied += n
	}
	return applied, c.duplicates
}

// start returns the named node's handler and a function that stops it.
func (c *fakeCluster) start(name string) (h http.Handler, stop func()) {
	n := &fakeNode{c, name}
	calls := rpc.NewServer(rpc.Services{
		Local: n, Any: n,
		CheckServing: func(ctx context.Context, _ protocol.MapID, _ bool) error { return n.CheckServing(ctx) },
	}, nil, zerolog.Nop())
	mux := http.NewServeMux()
	mux.Handle(rpc.Path, calls)
	return mux, calls.Close
}

// fakeNode is a replica that implements [kv.Service]. Only the primary serves reads and writes; standbys also serve
// watches.
type fakeNode struct {
	*fakeCluster
	name string
}

// CheckServing returns an error unless the node is the primary.
func (f *fakeNode) CheckServing(context.Context) error {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.primary != f.name {
		return problem.Errorf(problem.NotPrimary, "%s is not the primary", f.name)
	}
	return nil
}

// Range implements [kv.Service]. Without a limit, each page has one entry.
func (f *fakeNode) Range(ctx context.Context, r *kv.RangeRequest) (*kv.RangeResult, error) {
	if err := f.CheckServing(ctx); err != nil {
		return nil, err
	}
	f.stage("read", f.name)
	f.mu.Lock()
	defer f.mu.Unlock()
	if view, _ := f.State(); r.MinRevision > view.Revision() {
		return nil, problem.Errorf(problem.Overloaded, "revision %s is not reached", r.MinRevision)
	}
	if r.At > 0 && f.compactedReads > 0 {
		f.compactedReads--
		return nil, problem.Errorf(problem.Compacted, "revision %s is compacted", r.At)
	}
	page := *r
	if r.Limit == 0 || f.shortPages {
		page.Limit = 1
	}
	return f.Map.Range(ctx, &page)
}

// Txn implements [kv.Service].
func (f *fakeNode) Txn(ctx context.Context, t *kv.Txn) (*kv.TxnResult, error) {
	if err := f.CheckServing(ctx); err != nil {
		return nil, err
	}
	f.stage("before", f.name)
	res, err := f.Map.Txn(ctx, t)
	if err != nil {
		return nil, err
	}
	f.mu.Lock()
	if res.Duplicate {
		f.duplicates++
	} else {
		f.writes[t.Map]++
	}
	f.mu.Unlock()
	f.stage("after", f.name)
	return res, nil
}

// writeCount returns the number of writes applied to a map.
func (c *fakeCluster) writeCount(id protocol.MapID) int {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.writes[id]
}

// fakeMonitor announces the primary chosen by the test, and forwards requests to it.
type fakeMonitor struct {
	forwarded atomic.Int32 // forwarded requests

	mu      sync.Mutex // guards the fields below
	primary wire.PrimaryEvent
	other   wire.PrimaryEvent   // primary of a second map; zero if there is none
	deleted []wire.PrimaryEvent // deletion events, with IDs starting at 1
	changed chan struct{}
	streams int // number of event streams opened
}

// announceEvent announces e.
func (f *fakeMonitor) announceEvent(e wire.PrimaryEvent) { f.update(func() { f.primary = e }) }

// createMap adds a second map, whose primary is node a.
func (f *fakeMonitor) createMap(id protocol.MapID, name string) {
	f.update(func() {
		f.other = wire.PrimaryEvent{Cluster: "c1", Map: id, MapName: name, Name: "a", Address: "a:8081", Epoch: 1, Version: 1, Serving: true}
	})
}

// deleteMap deletes the second map.
func (f *fakeMonitor) deleteMap() {
	f.update(func() {
		f.deleted = append(f.deleted, wire.PrimaryEvent{Cluster: f.other.Cluster, Map: f.other.Map, MapName: f.other.MapName, Dropped: true})
		f.other = wire.PrimaryEvent{}
	})
}

func (f *fakeMonitor) update(change func()) {
	f.mu.Lock()
	defer f.mu.Unlock()
	change()
	if f.changed != nil {
		close(f.changed)
	}
	f.changed = make(chan struct{})
}

// announce announces the named node as the serving primary for epoch.
func (f *fakeMonitor) announce(name string, epoch protocol.Epoch) {
	f.announceEvent(wire.PrimaryEvent{Cluster: "c1", Name: name, Address: name + ":8081", Epoch: epoch, Version: protocol.Version(epoch), Serving: true})
}

func (f *fakeMonitor) streamCount() int {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.streams
}

func (f *fakeMonitor) route() (routing.Route, <-chan struct{}) {
	f.mu.Lock()
	defer f.mu.Unlock()
	return routing.Route{Primary: f.primary}, f.changed
}

// start returns the monitor's handler for host and a function that stops it.
func (f *fakeMonitor) start(host *memnet.Host) (h http.Handler, stop func()) {
	router := routing.New(routing.Options{Route: f.route, Dial: host.Dial})
	ctx, cancel := context.WithCancel(context.Background())
	var running sync.WaitGroup
	running.Go(func() { _ = router.Run(ctx) }) // never returns an error
	calls := rpc.NewServer(rpc.Services{
		Local: kv.ErrorService{Err: problem.Errorf(problem.NotPrimary, "a monitor has no replica")}, Any: countingService{router.Forwarder(), &f.forwarded},
		CheckServing: func(context.Context, protocol.MapID, bool) error { return router.CheckDirectRoute() },
	}, nil, zerolog.Nop())
	mux := http.NewServeMux()
	mux.Handle(rpc.Path, calls)
	mux.HandleFunc(wire.PathEvents, f.events)
	mux.HandleFunc(wire.PathMaps+"/{name}", f.find)
	return mux, func() {
		calls.Close()
		cancel()
		running.Wait()
	}
}

// countingService is a service that counts requests.
type countingService struct {
	kv.Service
	n *atomic.Int32
}

// Range implements [kv.Service].
func (c countingService) Range(ctx context.Context, r *kv.RangeRequest) (*kv.RangeResult, error) {
	c.n.Add(1)
	return c.Service.Range(ctx, r)
}

// Txn implements [kv.Service].
func (c countingService) Txn(ctx context.Context, t *kv.Txn) (*kv.TxnResult, error) {
	c.n.Add(1)
	return c.Service.Txn(ctx, t)
}

func (f *fakeMonitor) find(w http.ResponseWriter, r *http.Request) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if name := r.PathValue("name"); name != f.other.MapName {
		httpx.WriteError(w, protocol.NoSuchMapError(name))
		return
	}
	_ = json.NewEncoder(w).Encode(wire.MapStatus{Map: f.other.Map, Name: f.other.MapName})
}

func (f *fakeMonitor) events(w http.ResponseWriter, r *http.Request) {
	interval, err := time.ParseDuration(r.URL.Query().Get(wire.QueryKeepAlive))
	if err != nil {
		httpx.WriteError(w, problem.Errorf(problem.BadRequest, "%v", err))
		return
	}
	w.Header().Set("Content-Type", httpx.EventsType)
	f.mu.Lock()
	f.streams++
	lastID := len(f.deleted)
	f.mu.Unlock()
	if id := r.Header.Get(httpx.HeaderLastEventID); id != "" {
		lastID, _ = strconv.Atoi(id)
	}
	ticker := time.NewTicker(interval)
	defer ticker.Stop()
	sent := map[bool]wire.PrimaryEvent{} // keyed by whether it is the default map
	for {
		f.mu.Lock()
		now, dropped, changed := map[bool]wire.PrimaryEvent{true: f.primary, false: f.other}, f.deleted, f.changed
		f.mu.Unlock()
		out := httpx.AppendComment(nil, "quiet")
		send := func(e wire.PrimaryEvent) {
			text, _ := json.Marshal(e)
			out = httpx.AppendEvent(out, strconv.Itoa(lastID), wire.EventPrimary, text)
		}
		for _, isDefault := range []bool{true, false} {
			if e := now[isDefault]; e != sent[isDefault] && e.Cluster != "" {
				send(e)
			}
		}
		for _, e := range dropped[lastID:] {
			lastID++
			send(e)
		}
		sent = now
		_, _ = w.Write(out)
		if http.NewResponseController(w).Flush() != nil {
			return
		}
		select {
		case <-changed:
		case <-ticker.C:
		case <-r.Context().Done():
			return
		}
	}
}
