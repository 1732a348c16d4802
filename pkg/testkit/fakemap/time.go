package fakemap

import (
	"context"
	"maps"
	"slices"
	"time"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/store"
)

// MaxStep is the most time that one call of [Map.Pass] may count of what has really passed. A lease
// begins that much later, because the next call counts time from before its start too.
const MaxStep = 200 * time.Millisecond

const (
	markEvery    = 30 * time.Second // how often the revision is noted, for the history's end
	historyBytes = 256 << 20
)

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
