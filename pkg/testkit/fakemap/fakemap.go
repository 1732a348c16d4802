// Package fakemap provides a map in memory for tests. It is a [kv.Service] with the data model of a
// node, which is package store, but without replication and journal. Package understudytest makes a
// cluster of such maps.
package fakemap

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/store"
	"understudy.example/pkg/sys/wake"
)

// copies is what the answers to writes report: a primary and its standby.
const copies = 2

// MaxStep is the most time that one call of [Map.Pass] may count of what has really passed. A lease
// begins that much later, because the next call counts time from before its start too.
const MaxStep = 200 * time.Millisecond

const (
	markEvery    = 30 * time.Second // how often the revision is noted, for the history's end
	historyBytes = 256 << 20
)

// lookRuns is how many runs of changes a watcher looks at together.
const lookRuns = 256

// Map is a [kv.Service]. It is safe for concurrent use. Its leases and its history end only by
// [Map.Pass].
type Map struct {
	// Fail, if set, is called before each transaction. If it returns an error, that is
	// the answer.
	Fail func(*kv.Txn) error

	born    time.Time
	changed wake.Signal // of view and ended

	mu     sync.Mutex // guards the fields below
	name   string     // of the node in its answers
	data   *store.Map
	view   *store.View // of data
	ended  error       // of all watches
	now    time.Duration
	leases map[kv.LeaseID]lease
	marks  []mark
}

// lease is the time of a lease.
type lease struct {
	ttl, began time.Duration
	lock       bool // a lock can hang on it
}

// mark is the revision of the map at a time.
type mark struct {
	at       time.Duration
	revision kv.Revision
}

// New returns an empty map, whose primary is the node with this name.
func New(name string) *Map {
	m := &Map{born: time.Now(), data: store.NewMap(), leases: map[kv.LeaseID]lease{}}
	m.data.KeepDeletions(store.MaxDeletions)
	m.TakeOver(name)
	return m
}

// TakeOver begins the next epoch with another primary. All leases begin anew.
func (m *Map) TakeOver(name string) {
	m.mu.Lock()
	defer m.mu.Unlock()
	at := m.data.Position()
	if err := m.data.ApplyEpochStart(protocol.Position{Epoch: at.Epoch + 1, Seq: at.Seq + 1}, nil); err != nil {
		panic(fmt.Sprintf("begin the epoch after %s: %v", at, err)) // only a wrong position is refused
	}
	m.name, m.view = name, m.data.View()
	m.restartLeases()
}

// End ends all watches with an error. After End(nil) they work again.
func (m *Map) End(err error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.ended = err
	m.changed.Send()
}

// State returns the present state, and the name of the primary.
func (m *Map) State() (_ *store.View, primary string) {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.view, m.name
}

// header returns what an answer begins with. mu is held.
func (m *Map) header() kv.Header {
	h := m.view.Header()
	h.Node = m.name
	return h
}

// Range implements [kv.Service].
func (m *Map) Range(_ context.Context, r *kv.RangeRequest) (*kv.RangeResult, error) {
	if err := r.Check(); err != nil {
		return nil, err
	}
	view, name := m.State()
	res, err := view.Range(r)
	if err != nil {
		return nil, err
	}
	res.Node = name
	res.ReadOn(r, m.Range)
	return res, nil
}

// Txn implements [kv.Service].
func (m *Map) Txn(_ context.Context, t *kv.Txn) (*kv.TxnResult, error) {
	if err := t.Check(); err != nil {
		return nil, err
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	if unborn := t.ID.OfSession() && t.ID.Birth == 0; m.Fail != nil && !unborn { // that one only learns its birth
		if err := m.Fail(t); err != nil {
			return nil, err
		}
	}
	if t.Writes() {
		return m.write(t)
	}
	out, err := m.view.Read(t)
	if err != nil {
		return nil, err
	}
	return &kv.TxnResult{Header: m.header(), Outcome: out}, nil
}

// write executes a transaction that can write. mu is held.
func (m *Map) write(t *kv.Txn) (*kv.TxnResult, error) {
	next := m.data.Position()
	next.Seq++
	v, _, err := m.data.Execute(t, next, m.born.UnixNano()+int64(time.Since(m.born)), nil)
	if err != nil {
		return nil, fmt.Errorf("execute a transaction: %w", err)
	}
	m.view = m.data.View()
	m.changed.Send()
	m.noteLeases(&v.Applied)
	if v.Err != nil {
		return nil, v.Err
	}
	res := &kv.TxnResult{Header: m.header(), Outcome: v.Outcome, Copies: copies, Repeated: v.Repeated}
	res.Revision = v.Revision
	return res, nil
}

// Pass moves the map's clock. It ends the leases whose time is over, and forgets old revisions.
func (m *Map) Pass(d time.Duration) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.now += d
	var over []kv.LeaseID
	for id, l := range m.leases {
		if m.now-l.began >= store.Lasts(l.ttl, l.lock) {
			over = append(over, id)
		}
	}
	for _, id := range over {
		m.own(kv.Op{Kind: kv.OpRevoke, Lease: id})
	}
	if n := len(m.marks); n == 0 || m.now-m.marks[n-1].at >= markEvery {
		m.marks = append(m.marks, mark{m.now, m.data.Revision()})
	}
	var to kv.Revision
	for m.now-m.marks[0].at > store.KeepHistory {
		to, m.marks = m.marks[0].revision, m.marks[1:]
	}
	from, bytes := m.data.History()
	if bytes > historyBytes {
		to = max(to, m.data.Excess(bytes/4))
	}
	if to > from {
		m.own(kv.Op{Kind: kv.OpCompact, At: to, Auto: true})
	}
}

// own writes what a primary writes by itself. mu is held.
func (m *Map) own(op kv.Op) {
	_, _ = m.write(&kv.Txn{Then: []kv.Op{op}}) // a lease may have ended with the one before it
}

// startLease starts the full time of a lease. mu is held.
func (m *Map) startLease(id kv.LeaseID, ttl time.Duration, lock bool) {
	m.leases[id] = lease{ttl: ttl, began: m.now + MaxStep, lock: lock}
}

// restartLeases starts the full time of all leases. A new primary does not know which are locks. mu
// is held.
func (m *Map) restartLeases() {
	clear(m.leases)
	m.data.Leases(func(id kv.LeaseID, ttl time.Duration, _ bool) bool {
		m.startLease(id, ttl, true)
		return true
	})
}

// noteLeases follows what a transaction has changed. mu is held.
func (m *Map) noteLeases(a *store.Applied) {
	if a.Swapped {
		m.restartLeases()
	}
	for _, l := range a.Granted {
		m.startLease(l.ID, l.TTL, false)
	}
	for _, id := range a.Locks {
		if l, ok := m.leases[id]; ok {
			l.lock = true
			m.leases[id] = l
		}
	}
	for _, id := range a.Ended {
		delete(m.leases, id)
	}
}

// Lease implements [kv.Service].
func (m *Map) Lease(_ context.Context, r *kv.LeaseRequest) (*kv.LeaseResult, error) {
	if err := r.Check(); err != nil {
		return nil, err
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	ids := []kv.LeaseID{r.ID}
	if r.ID == 0 {
		ids = slices.Sorted(maps.Keys(m.leases))
	}
	res := &kv.LeaseResult{Header: m.header()}
	for _, id := range ids {
		found, ok := m.view.Lease(id, r.Keys)
		if !ok {
			return nil, kv.NoLease(id)
		}
		if r.Renew {
			m.startLease(id, found.TTL, true)
		}
		found.Left = max(0, found.TTL-(m.now+MaxStep-m.leases[id].began))
		res.Leases = append(res.Leases, found)
	}
	return res, nil
}

// Watch implements [kv.Service].
func (m *Map) Watch(_ context.Context, w *kv.WatchRequest) (kv.Watcher, error) {
	if err := w.Check(); err != nil {
		return nil, err
	}
	view, _ := m.State()
	if now := view.Revision(); w.After > now {
		return nil, problem.Errorf(problem.FutureRevision, "revision %s is still to come: the map is at %s", w.After, now)
	}
	seen, err := view.Resume(w, max(w.After, kv.Empty))
	if err != nil {
		return nil, err
	}
	begun := *w
	begun.Resumed = true
	return &watcher{m: m, request: begun, seen: seen}, nil
}

type watcher struct {
	m       *Map
	request kv.WatchRequest
	found   []kv.Event  // and not returned yet
	seen    kv.Revision // there are no other events up to here
	runs    []*store.Run
}

// Close implements [kv.Watcher].
func (w *watcher) Close() {}

// Next implements [kv.Watcher].
func (w *watcher) Next(ctx context.Context, quiet time.Duration) (kv.Event, error) {
	timer := time.NewTimer(quiet)
	defer timer.Stop()
	for len(w.found) == 0 {
		changed := w.m.changed.Next() // before the state is read, so that no change is missed
		w.m.mu.Lock()
		view, ended := w.m.view, w.m.ended
		w.m.mu.Unlock()
		if ended != nil {
			return kv.Event{}, ended
		}
		if w.seen < view.Revision() {
			if err := w.look(view); err != nil {
				return kv.Event{}, err
			}
			continue
		}
		select {
		case <-changed:
		case <-timer.C:
			return kv.Event{Revision: w.seen}, nil
		case <-ctx.Done():
			return kv.Event{}, ctx.Err()
		}
	}
	next := w.found[0]
	w.found = w.found[1:]
	w.request.Take(&next)
	return next, nil
}

// look takes in the next changes.
func (w *watcher) look(view *store.View) error {
	if w.seen > w.request.After {
		w.request.After, w.request.Passed = w.seen, 0
	}
	events, err := view.Watch(&w.request, lookRuns, &w.runs)
	if err == nil {
		w.found, w.seen = events.Found, events.Seen
	}
	return err
}
