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
	"understudy.example/pkg/transport/reroute"
	"understudy.example/pkg/transport/rpc"
	"understudy.example/pkg/transport/web"
	"understudy.example/pkg/transport/wire"
)

// fixture is a client with a fake cluster, on a network in memory and in virtual time.
type fixture struct {
	*Client
	t        *testing.T
	net      *memnet.Net
	data     *replicated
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

// play runs fn with the nodes a and b and the monitors given, which know a as the primary.
// The client has found it.
func play(t *testing.T, monitors []string, fn func(t *testing.T, f *fixture)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		f := &fixture{t: t, net: memnet.New(1), data: newReplicated(), monitors: map[string]*fakeMonitor{}, stop: map[string]func(){}}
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
		defer f.end()
		synctest.Wait() // the client connects by itself
		fn(t, f)
	})
}

// end stops everything, and checks that nothing is left of the client.
func (f *fixture) end() {
	f.Close()
	f.net.HealAll()
	for name := range f.monitors {
		f.net.Unfreeze(name)
		f.net.Host(name) // a machine without power keeps its connections until it returns
	}
	for _, stop := range f.stop {
		stop()
	}
	f.serving.Wait()
	synctest.Wait()
	if f.t.Failed() {
		f.t.Log(f.log.String())
	} else {
		require.Zero(f.t, f.net.OpenConnections(), "connections are left")
	}
	f.net.Close()
}

// run serves a handler at a host.
func (f *fixture) run(address string, h http.Handler, last func()) {
	host, _, _ := strings.Cut(address, ":")
	ln, err := f.net.Host(host).Listen(f.t.Context(), address)
	require.NoError(f.t, err)
	srv := &http.Server{Handler: h, ReadHeaderTimeout: time.Second}
	f.serving.Go(func() { _ = srv.Serve(ln) })
	f.stop[host] = func() {
		delete(f.stop, host)
		_ = srv.Close()
		last()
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

// crash ends a host's process as kill -9 does.
func (f *fixture) crash(host string) {
	f.net.Crash(host)
	f.stop[host]()
}

// names has every monitor say that a node is the primary of an epoch.
func (f *fixture) names(node string, epoch protocol.Epoch) {
	for _, m := range f.monitors {
		m.say(node, epoch)
	}
}

// failover makes another node the primary.
func (f *fixture) failover(to string) { f.names(to, f.data.leads(to)) }

func (f *fixture) put(key string) {
	f.t.Helper()
	_, err := f.Put(f.t.Context(), key, []byte(key))
	require.NoError(f.t, err)
}

// replicated is the map of a cluster, and which node leads it. All nodes use one [fakemap.Map], so the
// next primary has every write.
type replicated struct {
	*fakemap.Map

	mu      sync.Mutex // guards the fields below
	primary string
	epoch   protocol.Epoch
	writes  map[protocol.MapID]int   // that were applied
	repeats int                      // writes that came again
	short   bool                     // each page has one entry, also with a limit
	forgets int                      // of the next reads that name a revision, for how many it is compacted
	meddle  func(stage, node string) // called in the middle of requests; nil: nothing happens
}

func newReplicated() *replicated {
	return &replicated{Map: fakemap.New(""), writes: map[protocol.MapID]int{}}
}

// leads makes a node the primary of the next epoch.
func (r *replicated) leads(name string) protocol.Epoch {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.primary = name
	r.epoch++
	r.TakeOver(name)
	return r.epoch
}

func (r *replicated) meddles(fn func(stage, node string)) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.meddle = fn
}

func (r *replicated) stage(name, node string) {
	r.mu.Lock()
	fn := r.meddle
	r.mu.Unlock()
	if fn != nil {
		fn(name, node)
	}
}

// counts returns how many writes were applied, and how many came again.
func (r *replicated) counts() (applied, repeats int) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, n := range r.writes {
		applied += n
	}
	return applied, r.repeats
}

// start returns what a node serves, and what ends it.
func (r *replicated) start(name string) (h http.Handler, stop func()) {
	n := &fakeNode{r, name}
	calls := rpc.NewServer(rpc.Services{Local: n, Any: n, Serves: func(ctx context.Context, _ protocol.MapID, _ bool) error { return n.Serves(ctx) }}, nil, zerolog.Nop())
	mux := http.NewServeMux()
	mux.Handle(rpc.Path, calls)
	return mux, calls.Close
}

// fakeNode is one replica of the map. It implements [kv.Service]. Only the primary reads and writes, but
// standbys can be watched.
type fakeNode struct {
	*replicated
	name string
}

// Serves tells whether the node is the primary.
func (f *fakeNode) Serves(context.Context) error {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.primary != f.name {
		return problem.Errorf(problem.NotPrimary, "%s is not the primary", f.name)
	}
	return nil
}

// Range implements [kv.Service]. Without a limit, each page has one entry.
func (f *fakeNode) Range(ctx context.Context, r *kv.RangeRequest) (*kv.RangeResult, error) {
	if err := f.Serves(ctx); err != nil {
		return nil, err
	}
	f.stage("read", f.name)
	f.mu.Lock()
	defer f.mu.Unlock()
	if view, _ := f.State(); r.MinRevision > view.Revision() {
		return nil, problem.Errorf(problem.Overloaded, "revision %s is not reached", r.MinRevision)
	}
	if r.At > 0 && f.forgets > 0 {
		f.forgets--
		return nil, problem.Errorf(problem.Compacted, "revision %s is forgotten", r.At)
	}
	page := *r
	if r.Limit == 0 || f.short {
		page.Limit = 1
	}
	return f.Map.Range(ctx, &page)
}

// Txn implements [kv.Service].
func (f *fakeNode) Txn(ctx context.Context, t *kv.Txn) (*kv.TxnResult, error) {
	if err := f.Serves(ctx); err != nil {
		return nil, err
	}
	f.stage("before", f.name)
	res, err := f.Map.Txn(ctx, t)
	if err != nil {
		return nil, err
	}
	f.mu.Lock()
	if res.Duplicate {
		f.repeats++
	} else {
		f.writes[t.Map]++
	}
	f.mu.Unlock()
	f.stage("after", f.name)
	return res, nil
}

// writesOf returns how many writes of a map were applied.
func (r *replicated) writesOf(id protocol.MapID) int {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.writes[id]
}

// fakeMonitor announces the primary that the test chooses, and passes requests on to it.
type fakeMonitor struct {
	passed atomic.Int32 // requests

	mu      sync.Mutex // guards the fields below
	primary wire.PrimaryEvent
	other   wire.PrimaryEvent   // of another map; zero: there is none
	dropped []wire.PrimaryEvent // the events with the ids 1, 2 and so on
	changed chan struct{}
	streams int // of events that were asked for
}

// sayThat has the monitor tell of another primary.
func (f *fakeMonitor) sayThat(e wire.PrimaryEvent) { f.learns(func() { f.primary = e }) }

// creates gives the cluster another map, whose primary is the node a.
func (f *fakeMonitor) creates(id protocol.MapID, name string) {
	f.learns(func() {
		f.other = wire.PrimaryEvent{Cluster: "c1", Map: id, MapName: name, Name: "a", Address: "a:8081", Epoch: 1, Version: 1, Serving: true}
	})
}

// drops drops that map.
func (f *fakeMonitor) drops() {
	f.learns(func() {
		f.dropped = append(f.dropped, wire.PrimaryEvent{Cluster: f.other.Cluster, Map: f.other.Map, MapName: f.other.MapName, Dropped: true})
		f.other = wire.PrimaryEvent{}
	})
}

func (f *fakeMonitor) learns(change func()) {
	f.mu.Lock()
	defer f.mu.Unlock()
	change()
	if f.changed != nil {
		close(f.changed)
	}
	f.changed = make(chan struct{})
}

// say has the monitor tell that a node is the primary of an epoch, and serves.
func (f *fakeMonitor) say(name string, epoch protocol.Epoch) {
	f.sayThat(wire.PrimaryEvent{Cluster: "c1", Name: name, Address: name + ":8081", Epoch: epoch, Version: protocol.Version(epoch), Serving: true})
}

func (f *fakeMonitor) followed() int {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.streams
}

func (f *fakeMonitor) view() (reroute.Route, <-chan struct{}) {
	f.mu.Lock()
	defer f.mu.Unlock()
	return reroute.Route{Primary: f.primary}, f.changed
}

// start returns what the monitor serves at a host, and what ends it.
func (f *fakeMonitor) start(host *memnet.Host) (h http.Handler, stop func()) {
	way := reroute.New(reroute.Options{Route: f.view, Dial: host.Dial})
	ctx, cancel := context.WithCancel(context.Background())
	var running sync.WaitGroup
	running.Go(func() { _ = way.Run(ctx) }) // it ends without an error
	calls := rpc.NewServer(rpc.Services{
		Local: kv.Rejecting{Err: problem.Errorf(problem.NotPrimary, "a monitor has no replica")}, Any: counted{way.Forwarder(), &f.passed},
		Serves: func(context.Context, protocol.MapID, bool) error { return way.CheckDirectRoute() },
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

// counted counts requests.
type counted struct {
	kv.Service
	n *atomic.Int32
}

// Range implements [kv.Service].
func (c counted) Range(ctx context.Context, r *kv.RangeRequest) (*kv.RangeResult, error) {
	c.n.Add(1)
	return c.Service.Range(ctx, r)
}

// Txn implements [kv.Service].
func (c counted) Txn(ctx context.Context, t *kv.Txn) (*kv.TxnResult, error) {
	c.n.Add(1)
	return c.Service.Txn(ctx, t)
}

func (f *fakeMonitor) find(w http.ResponseWriter, r *http.Request) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if name := r.PathValue("name"); name != f.other.MapName {
		web.WriteError(w, protocol.NoMap(name))
		return
	}
	_ = json.NewEncoder(w).Encode(wire.MapStatus{Map: f.other.Map, Name: f.other.MapName})
}

func (f *fakeMonitor) events(w http.ResponseWriter, r *http.Request) {
	every, err := time.ParseDuration(r.URL.Query().Get(wire.QueryKeepAlive))
	if err != nil {
		web.WriteError(w, problem.Errorf(problem.BadRequest, "%v", err))
		return
	}
	f.mu.Lock()
	f.streams++
	told := len(f.dropped)
	f.mu.Unlock()
	if id := r.Header.Get(web.HeaderLastEventID); id != "" {
		told, _ = strconv.Atoi(id)
	}
	beat := time.NewTicker(every)
	defer beat.Stop()
	said := map[bool]wire.PrimaryEvent{} // of the default map, and of the other
	for {
		f.mu.Lock()
		now, dropped, changed := map[bool]wire.PrimaryEvent{true: f.primary, false: f.other}, f.dropped, f.changed
		f.mu.Unlock()
		out := web.AppendComment(nil, "quiet")
		tell := func(e wire.PrimaryEvent) {
			text, _ := json.Marshal(e)
			out = web.AppendEvent(out, strconv.Itoa(told), wire.EventPrimary, text)
		}
		for _, which := range []bool{true, false} {
			if e := now[which]; e != said[which] && e.Cluster != "" {
				tell(e)
			}
		}
		for _, e := range dropped[told:] {
			told++
			tell(e)
		}
		said = now
		_, _ = w.Write(out)
		if http.NewResponseController(w).Flush() != nil {
			return
		}
		select {
		case <-changed:
		case <-beat.C:
		case <-r.Context().Done():
			return
		}
	}
}
