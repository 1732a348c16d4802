package understudy

import (
	"context"
	"net/http"
	"sync"

	"github.com/rs/zerolog"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/testkit/fakemap"
	"understudy.example/pkg/transport/rpc"
)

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
