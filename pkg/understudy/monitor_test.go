package understudy

import (
	"context"
	"encoding/json"
	"net/http"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"github.com/rs/zerolog"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/transport/reroute"
	"understudy.example/pkg/transport/rpc"
	"understudy.example/pkg/transport/web"
	"understudy.example/pkg/transport/wire"
)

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
