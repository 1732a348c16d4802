package store

import (
	"encoding/binary"
	"time"

	"github.com/tidwall/btree"

	"understudy.example/pkg/kv"
)

// MaxLeases bounds the leases of a map.
const MaxLeases = 200_000

// Lasts returns how long a lease lasts. If a lock can hang on it, that is more than the holder was
// told: the holder's clock may be slower, and it counts from the answer, which may have taken a second.
// etcd's Go client looks only once a second whether the time is over.
func Lasts(ttl time.Duration, lock bool) time.Duration {
	if !lock {
		return ttl
	}
	return ttl + ttl/100 + 2*time.Second
}

type lease struct {
	ttl    time.Duration
	single bool // it was granted for one key, and ends when no key has it any more
	final  bool // it cannot be renewed any more
}

// leases has the leases of a map, and which keys were written with each. Their clocks are not
// part of it: the primary keeps them.
type leases struct {
	ttl  *btree.Map[kv.LeaseID, lease] // nil: there has never been one
	keys *btree.Map[string, struct{}]  // the lease in 8 bytes, then the key
}

// share returns a copy that can be changed independently.
func (l *leases) share() leases {
	if l.ttl == nil {
		return leases{}
	}
	return leases{l.ttl.Copy(), l.keys.Copy()}
}

func (l *leases) len() int {
	if l.ttl == nil {
		return 0
	}
	return l.ttl.Len()
}

// get returns the full time of a lease.
func (l *leases) get(id kv.LeaseID) (found lease, ok bool) {
	if l.ttl == nil {
		return lease{}, false
	}
	return l.ttl.Get(id)
}

func (l *leases) grant(id kv.LeaseID, granted lease) {
	l.begin()
	l.ttl.Set(id, granted)
}

func (l *leases) begin() {
	if l.ttl == nil {
		l.ttl, l.keys = btree.NewMap[kv.LeaseID, lease](degree), btree.NewMap[string, struct{}](degree)
	}
}

func attachment(id kv.LeaseID, key string) string {
	return string(append(binary.BigEndian.AppendUint64(make([]byte, 0, 8+len(key)), uint64(id)), key...))
}

// move notes that a key belongs to another lease now; 0: to none.
func (l *leases) move(key string, from, to kv.LeaseID) {
	if from == to {
		return
	}
	l.begin() // the history of a snapshot has leases that have ended
	if from != 0 {
		l.keys.Delete(attachment(from, key))
	}
	if to != 0 {
		l.keys.Set(attachment(to, key), struct{}{})
	}
}

// endUnused ends a lease that was granted for a single key, if no key has it any more.
func (l *leases) endUnused(id kv.LeaseID) (ended bool) {
	if found, ok := l.get(id); !ok || !found.single {
		return false
	}
	l.of(id, func(string) bool {
		ended = true
		return false
	})
	if ended = !ended; ended {
		l.ttl.Delete(id)
	}
	return ended
}

// of calls fn with the keys of a lease in order, until it returns false.
func (l *leases) of(id kv.LeaseID, fn func(key string) bool) {
	if l.keys == nil {
		return
	}
	first := attachment(id, "")
	l.keys.Ascend(first, func(k string, _ struct{}) bool {
		return k[:len(first)] == first && fn(k[len(first):])
	})
}

// finish ends the renewals of all leases. After acknowledged writes may have been lost, a holder may
// not be the one that the map shows. So it learns of that, before another can follow.
func (l *leases) finish() {
	if l.ttl == nil {
		return
	}
	ids, all := l.ttl.KeyValues()
	for i, id := range ids {
		all[i].final = true
		l.ttl.Set(id, all[i])
	}
}

// times returns the full time of the lease of each entry. An entry from the history may have one
// that has ended since: it gets the shortest time.
func (l *leases) times(of []*kv.Entry) []time.Duration {
	all := make([]time.Duration, len(of))
	for i, e := range of {
		if found, _ := l.get(e.Lease); e.Lease != 0 {
			all[i] = max(found.ttl, kv.MinTTL)
		}
	}
	return all
}

// Lease describes a lease without the time that it has left.
func (s *state) Lease(id kv.LeaseID, keys bool) (l kv.Lease, ok bool) {
	found, ok := s.leases.get(id)
	if l.ID, l.TTL = id, found.ttl; ok && keys {
		s.leases.of(id, func(key string) bool {
			l.Keys = append(l.Keys, key)
			return true
		})
	}
	return l, ok
}

// LeaseCount returns the number of leases.
func (s *state) LeaseCount() int { return s.leases.len() }

// Leases calls fn with the full time of each lease, and whether it is final, until it returns false. A
// final one cannot be renewed any more.
func (s *state) Leases(fn func(id kv.LeaseID, ttl time.Duration, final bool) bool) {
	if s.leases.ttl != nil {
		s.leases.ttl.Scan(func(id kv.LeaseID, l lease) bool { return fn(id, l.ttl, l.final) })
	}
}
