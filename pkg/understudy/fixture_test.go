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

// scene is a cluster that a test plays, with a client, in a bubble.
type scene struct {
	*Client
	t        *testing.T
	net      *memnet.Net
	data     *replicated
	monitors map[string]*monitor
	stop     map[string]func() // by host
	serving  sync.WaitGroup
	log      story
}

// story is what the client logs, to be shown if the test fails.
type story struct {
	mu   sync.Mutex // guards text
	text strings.Builder
}

// Write implements [io.Writer].
func (s *story) Write(b []byte) (int, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.text.Write(b)
}

func (s *story) String() string {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.text.String()
}

// play runs fn with the nodes a and b and the monitors given, which know a as the primary.
// The client has found it.
func play(t *testing.T, monitors []string, fn func(t *testing.T, s *scene)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		s := &scene{t: t, net: memnet.New(1), data: newReplicated(), monitors: map[string]*monitor{}, stop: map[string]func(){}}
		s.startNode("a")
		s.startNode("b")
		var addresses []string
		for _, m := range monitors {
			s.monitors[m] = &monitor{}
			addresses = append(addresses, m+":8080")
		}
		s.failover("a")
		for _, m := range monitors {
			s.startMonitor(m)
		}
		var err error
		s.Client, err = Open(Options{Monitors: addresses, Dial: s.net.Host("client").Dial, Log: zerolog.New(&s.log)})
		require.NoError(t, err)
		defer s.end()
		synctest.Wait() // the client connects by itself
		fn(t, s)
	})
}

// end stops everything, and checks that nothing is left of the client.
func (s *scene) end() {
	s.Close()
	s.net.HealAll()
	for name := range s.monitors {
		s.net.Unfreeze(name)
		s.net.Host(name) // a machine without power keeps its connections until it returns
	}
	for _, stop := range s.stop {
		stop()
	}
	s.serving.Wait()
	synctest.Wait()
	if s.t.Failed() {
		s.t.Log(s.log.String())
	} else {
		require.Zero(s.t, s.net.Open(), "connections are left")
	}
	s.net.Close()
}

// run serves a handler at a host.
func (s *scene) run(address string, h http.Handler, last func()) {
	host, _, _ := strings.Cut(address, ":")
	ln, err := s.net.Host(host).Listen(s.t.Context(), address)
	require.NoError(s.t, err)
	srv := &http.Server{Handler: h, ReadHeaderTimeout: time.Second}
	s.serving.Go(func() { _ = srv.Serve(ln) })
	s.stop[host] = func() {
		delete(s.stop, host)
		_ = srv.Close()
		last()
	}
}

func (s *scene) startNode(name string) {
	h, stop := s.data.start(name)
	s.run(name+":8081", h, stop)
}

func (s *scene) startMonitor(name string) {
	h, stop := s.monitors[name].start(s.net.Host(name))
	s.run(name+":8080", h, stop)
}

// crash ends a host's process as kill -9 does.
func (s *scene) crash(host string) {
	s.net.Crash(host)
	s.stop[host]()
}

// names has every monitor say that a node is the primary of an epoch.
func (s *scene) names(node string, epoch protocol.Epoch) {
	for _, m := range s.monitors {
		m.say(node, epoch)
	}
}

// failover makes another node the primary.
func (s *scene) failover(to string) { s.names(to, s.data.leads(to)) }

func (s *scene) put(key string) {
	s.t.Helper()
	_, err := s.Put(s.t.Context(), key, []byte(key))
	require.NoError(s.t, err)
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
func (m *replicated) leads(name string) protocol.Epoch {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.primary = name
	m.epoch++
	m.TakeOver(name)
	return m.epoch
}

func (m *replicated) meddles(fn func(stage, node string)) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.meddle = fn
}

func (m *replicated) stage(name, node string) {
	m.mu.Lock()
	fn := m.meddle
	m.mu.Unlock()
	if fn != nil {
		fn(name, node)
	}
}

// counts returns how many writes were applied, and how many came again.
func (m *replicated) counts() (applied, repeats int) {
	m.mu.Lock()
	defer m.mu.Unlock()
	for _, n := range m.writes {
		applied += n
	}
	return applied, m.repeats
}

// start returns what a node serves, and what ends it.
func (m *replicated) start(name string) (h http.Handler, stop func()) {
	n := &node{m, name}
	calls := rpc.NewServer(rpc.Services{Local: n, Any: n, Serves: func(ctx context.Context, _ protocol.MapID, _ bool) error { return n.Serves(ctx) }}, nil, zerolog.Nop())
	mux := http.NewServeMux()
	mux.Handle(rpc.Path, calls)
	return mux, calls.Close
}

// node is one replica of the map. It implements [kv.Service]. Only the primary reads and writes, but
// standbys can be watched.
type node struct {
	*replicated
	name string
}

// Serves tells whether the node is the primary.
func (n *node) Serves(context.Context) error {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.primary != n.name {
		return problem.Errorf(problem.NotPrimary, "%s is not the primary", n.name)
	}
	return nil
}

// Range implements [kv.Service]. Without a limit, each page has one entry.
func (n *node) Range(ctx context.Context, r *kv.RangeRequest) (*kv.RangeResult, error) {
	if err := n.Serves(ctx); err != nil {
		return nil, err
	}
	n.stage("read", n.name)
	n.mu.Lock()
	defer n.mu.Unlock()
	if view, _ := n.State(); r.Least > view.Revision() {
		return nil, problem.Errorf(problem.Overloaded, "revision %s is not reached", r.Least)
	}
	if r.At > 0 && n.forgets > 0 {
		n.forgets--
		return nil, problem.Errorf(problem.Compacted, "revision %s is forgotten", r.At)
	}
	page := *r
	if r.Limit == 0 || n.short {
		page.Limit = 1
	}
	return n.Map.Range(ctx, &page)
}

// Txn implements [kv.Service].
func (n *node) Txn(ctx context.Context, t *kv.Txn) (*kv.TxnResult, error) {
	if err := n.Serves(ctx); err != nil {
		return nil, err
	}
	n.stage("before", n.name)
	res, err := n.Map.Txn(ctx, t)
	if err != nil {
		return nil, err
	}
	n.mu.Lock()
	if res.Repeated {
		n.repeats++
	} else {
		n.writes[t.Map]++
	}
	n.mu.Unlock()
	n.stage("after", n.name)
	return res, nil
}

// writesOf returns how many writes of a map were applied.
func (m *replicated) writesOf(id protocol.MapID) int {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.writes[id]
}

// monitor is a fake that tells of the primary, and passes requests on to it.
type monitor struct {
	passed atomic.Int32 // requests

	mu      sync.Mutex // guards the fields below
	primary wire.PrimaryEvent
	other   wire.PrimaryEvent   // of another map; zero: there is none
	dropped []wire.PrimaryEvent // the events with the ids 1, 2 and so on
	changed chan struct{}
	streams int // of events that were asked for
}

// sayThat has the monitor tell of another primary.
func (m *monitor) sayThat(e wire.PrimaryEvent) { m.learns(func() { m.primary = e }) }

// creates gives the cluster another map, whose primary is the node a.
func (m *monitor) creates(id protocol.MapID, name string) {
	m.learns(func() {
		m.other = wire.PrimaryEvent{Cluster: "c1", Map: id, MapName: name, Name: "a", Address: "a:8081", Epoch: 1, Version: 1, Serving: true}
	})
}

// drops drops that map.
func (m *monitor) drops() {
	m.learns(func() {
		m.dropped = append(m.dropped, wire.PrimaryEvent{Cluster: m.other.Cluster, Map: m.other.Map, MapName: m.other.MapName, Dropped: true})
		m.other = wire.PrimaryEvent{}
	})
}

func (m *monitor) learns(change func()) {
	m.mu.Lock()
	defer m.mu.Unlock()
	change()
	if m.changed != nil {
		close(m.changed)
	}
	m.changed = make(chan struct{})
}

// say has the monitor tell that a node is the primary of an epoch, and serves.
func (m *monitor) say(name string, epoch protocol.Epoch) {
	m.sayThat(wire.PrimaryEvent{Cluster: "c1", Name: name, Address: name + ":8081", Epoch: epoch, Version: protocol.Version(epoch), Serving: true})
}

func (m *monitor) followed() int {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.streams
}

func (m *monitor) view() (reroute.View, <-chan struct{}) {
	m.mu.Lock()
	defer m.mu.Unlock()
	return reroute.View{Primary: m.primary}, m.changed
}

// start returns what the monitor serves at a host, and what ends it.
func (m *monitor) start(host *memnet.Host) (h http.Handler, stop func()) {
	way := reroute.New(reroute.Options{View: m.view, Dial: host.Dial})
	ctx, cancel := context.WithCancel(context.Background())
	var running sync.WaitGroup
	running.Go(func() { _ = way.Run(ctx) }) // it ends without an error
	calls := rpc.NewServer(rpc.Services{
		Local: kv.Refusing{Why: problem.Errorf(problem.NotPrimary, "a monitor has no replica")}, Any: counted{way.Once(), &m.passed},
		Serves: func(context.Context, protocol.MapID, bool) error { return way.Reached() },
	}, nil, zerolog.Nop())
	mux := http.NewServeMux()
	mux.Handle(rpc.Path, calls)
	mux.HandleFunc(wire.PathEvents, m.events)
	mux.HandleFunc(wire.PathMaps+"/{name}", m.find)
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

func (m *monitor) find(w http.ResponseWriter, r *http.Request) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if name := r.PathValue("name"); name != m.other.MapName {
		web.WriteError(w, protocol.NoMap(name))
		return
	}
	_ = json.NewEncoder(w).Encode(wire.MapView{Map: m.other.Map, Name: m.other.MapName})
}

func (m *monitor) events(w http.ResponseWriter, r *http.Request) {
	every, err := time.ParseDuration(r.URL.Query().Get(wire.QueryKeepAlive))
	if err != nil {
		web.WriteError(w, problem.Errorf(problem.BadRequest, "%v", err))
		return
	}
	m.mu.Lock()
	m.streams++
	told := len(m.dropped)
	m.mu.Unlock()
	if id := r.Header.Get(web.HeaderLastEventID); id != "" {
		told, _ = strconv.Atoi(id)
	}
	beat := time.NewTicker(every)
	defer beat.Stop()
	said := map[bool]wire.PrimaryEvent{} // of the default map, and of the other
	for {
		m.mu.Lock()
		now, dropped, changed := map[bool]wire.PrimaryEvent{true: m.primary, false: m.other}, m.dropped, m.changed
		m.mu.Unlock()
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
