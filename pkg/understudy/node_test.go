package understudy

import (
	"context"
	"maps"
	"net/http"
	"slices"
	"sync"
	"time"

	"github.com/rs/zerolog"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/rpc"
)

// replicated is the map of a cluster, and which node leads it. What one node has answered,
// the next primary knows.
type replicated struct {
	mu       sync.Mutex // guards the fields below
	primary  string
	epoch    protocol.Epoch
	revision kv.Revision
	entries  map[string]*kv.Entry
	log      []kv.Event
	oldest   kv.Revision // changes up to it are not kept
	answers  map[string]*kv.TxnResult
	repeats  int // writes that came again
	watches  int // that were asked for
	writes   map[protocol.MapID]int
	short    bool // each page has one entry, also with a limit
	forgets  int  // of the next reads that name a revision, for how many it is compacted
	changed  chan struct{}
	meddle   func(stage, node string) // called in the middle of requests; nil: nothing happens
}

func newReplicated() *replicated {
	return &replicated{revision: kv.Empty, entries: map[string]*kv.Entry{}, answers: map[string]*kv.TxnResult{}, writes: map[protocol.MapID]int{}, changed: make(chan struct{})}
}

// leads makes a node the primary of the next epoch.
func (m *replicated) leads(name string) protocol.Epoch {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.primary = name
	m.epoch++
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
	return len(m.answers), m.repeats
}

// start returns what a node serves, and what ends it.
func (m *replicated) start(name string) (h http.Handler, stop func()) {
	n := &node{m, name}
	calls := rpc.NewServer(rpc.Services{Local: n, Any: n, Serves: func(ctx context.Context, _ protocol.MapID, _ bool) error { return n.Serves(ctx) }}, nil, zerolog.Nop())
	mux := http.NewServeMux()
	mux.Handle(rpc.Path, calls)
	return mux, calls.Close
}

// node is one replica of the map. It implements [kv.Service].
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

func (m *replicated) header(node string) kv.Header {
	return kv.Header{Node: node, Revision: m.revision, Seq: protocol.Seq(m.revision)}
}

// find returns the entries of a range in order. mu is held.
func (m *replicated) find(key, end string) (found []*kv.Entry) {
	for _, k := range slices.Sorted(maps.Keys(m.entries)) {
		if kv.Covers(key, end, k) {
			found = append(found, m.entries[k])
		}
	}
	return found
}

// Range implements [kv.Service]. Without a limit, each page has one entry.
func (n *node) Range(ctx context.Context, r *kv.RangeRequest) (*kv.RangeResult, error) {
	if err := n.Serves(ctx); err != nil {
		return nil, err
	}
	n.stage("read", n.name)
	n.mu.Lock()
	defer n.mu.Unlock()
	if r.Least > n.revision {
		return nil, problem.Errorf(problem.Overloaded, "revision %s is not reached", r.Least)
	}
	if r.At > 0 && n.forgets > 0 {
		n.forgets--
		return nil, problem.Errorf(problem.Compacted, "revision %s is forgotten", r.At)
	}
	found := n.find(r.Key, r.End)
	size := max(1, r.Limit) // of the page
	if n.short {
		size = 1
	}
	more := len(found) > size
	return &kv.RangeResult{Header: n.header(n.name), Entries: found[:min(size, len(found))], More: more}, nil
}

// Txn implements [kv.Service].
func (n *node) Txn(ctx context.Context, t *kv.Txn) (*kv.TxnResult, error) {
	if err := n.Serves(ctx); err != nil {
		return nil, err
	}
	n.stage("before", n.name)
	n.mu.Lock()
	res, repeated := n.answers[t.ID.AsKey()]
	switch {
	case t.ID.OfSession() && t.ID.Birth == 0:
		defer n.mu.Unlock()
		return nil, &problem.Error{Code: problem.SessionExpired, Seq: uint64(n.revision)}
	case repeated:
		n.repeats++
	default:
		n.writes[t.Map]++
		res = n.apply(t)
		n.answers[t.ID.AsKey()] = res
	}
	n.mu.Unlock()
	n.stage("after", n.name)
	return res, nil
}

// apply carries a transaction out. mu is held.
func (n *node) apply(t *kv.Txn) *kv.TxnResult {
	res := &kv.TxnResult{Outcome: kv.Outcome{Succeeded: true}}
	for _, c := range t.If {
		res.Succeeded = res.Succeeded && c.Holds(n.entries[c.Key])
	}
	ops := t.Then
	if !res.Succeeded {
		ops = t.Else
	}
	event := kv.Event{Revision: n.revision + 1}
	for _, op := range ops {
		var r kv.OpResult
		old := n.entries[op.Key]
		switch op.Kind {
		case kv.OpPut:
			e := &kv.Entry{Key: op.Key, Value: op.Value, Mod: event.Revision, Create: event.Revision, Version: 1}
			if old != nil {
				e.Create, e.Version = old.Create, old.Version+1
			}
			n.entries[op.Key] = e
			event.Entries = append(event.Entries, e)
		case kv.OpDelete:
			if old != nil {
				r.Count = 1
				delete(n.entries, op.Key)
				event.Entries = append(event.Entries, &kv.Entry{Key: op.Key, Mod: event.Revision})
			}
		case kv.OpRange:
			r.Entries = n.find(op.Key, op.End)
		case kv.OpTxn, kv.OpGrant, kv.OpRevoke, kv.OpCompact, kv.OpRestore:
		}
		res.Ops = append(res.Ops, r)
	}
	if len(event.Entries) > 0 {
		n.revision = event.Revision
		n.log = append(n.log, event)
		close(n.changed)
		n.changed = make(chan struct{})
	}
	res.Header = n.header(n.name)
	return res
}

// Lease implements [kv.Service].
func (n *node) Lease(_ context.Context, r *kv.LeaseRequest) (*kv.LeaseResult, error) {
	return nil, kv.NoLease(r.ID)
}

// Watch implements [kv.Service]. Standbys are watched, too.
func (n *node) Watch(_ context.Context, w *kv.WatchRequest) (kv.Watcher, error) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.watches++
	if w.After < n.oldest {
		return nil, problem.Errorf(problem.Compacted, "the changes after revision %s are no longer kept", w.After)
	}
	return &watcher{n, w, w.After}, nil
}

type watcher struct {
	*node
	request *kv.WatchRequest
	at      kv.Revision
}

// Next implements [kv.Watcher].
func (w *watcher) Next(ctx context.Context, quiet time.Duration) (kv.Event, error) {
	timer := time.NewTimer(quiet)
	defer timer.Stop()
	for {
		w.mu.Lock()
		log, changed := w.log, w.changed
		w.mu.Unlock()
		for _, e := range log {
			if e.Revision <= w.at {
				continue
			}
			w.at = e.Revision
			e.Entries = slices.DeleteFunc(slices.Clone(e.Entries), func(e *kv.Entry) bool {
				return !kv.Covers(w.request.Key, w.request.End, e.Key)
			})
			if len(e.Entries) > 0 {
				return e, nil
			}
		}
		select {
		case <-changed:
		case <-timer.C:
			return kv.Event{Revision: w.at}, nil
		case <-ctx.Done():
			return kv.Event{}, ctx.Err()
		}
	}
}

// Close implements [kv.Watcher].
func (w *watcher) Close() {}
