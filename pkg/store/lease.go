package store

import (
	"encoding/binary"
	"time"

	"github.com/tidwall/btree"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
)

// MaxLeases bounds the leases of a map.
const MaxLeases = 200_000

// LeaseLifetime returns how long a lease really lasts without a renewal. If one of its keys may be a lock, that is longer
// than the ttl that the holder knows. The holder's clock may be slower, and the holder counts from the answer, which
// may have taken a second. Also, etcd's Go client checks only once a second whether the time is over.
func LeaseLifetime(ttl time.Duration, lock bool) time.Duration {
	if !lock {
		return ttl
	}
	return ttl + ttl/100 + 2*time.Second
}

type lease struct {
	ttl    time.Duration
	perKey bool // the lease was granted for one key, and ends when no key has it any more
	final  bool // the lease cannot be renewed any more
	// grantSeq is the record that granted an unrenewed lease. It is 0 for a lease that starts anew in each epoch.
	grantSeq protocol.Seq
}

func (l lease) isUnrenewed() bool { return l.grantSeq != 0 }

// leases has the leases of a map, and the keys that are attached to each. The zero value is empty. The primary keeps
// the time that a lease has left, and ends the lease with a record. leaseclock.go has what the other replicas know.
type leases struct {
	byID      *btree.Map[kv.LeaseID, lease] // nil until there is a lease
	keys      *btree.Map[string, struct{}]  // a set of [indexKey]
	unrenewed int                           // counts the unrenewed leases
}

// clone returns a copy that can be changed independently.
func (l *leases) clone() leases {
	if l.byID == nil {
		return leases{}
	}
	return leases{l.byID.Copy(), l.keys.Copy(), l.unrenewed}
}

func (l *leases) len() int {
	if l.byID == nil {
		return 0
	}
	return l.byID.Len()
}

func (l *leases) get(id kv.LeaseID) (found lease, ok bool) {
	if l.byID == nil {
		return lease{}, false
	}
	return l.byID.Get(id)
}

// set adds or replaces a lease.
func (l *leases) set(id kv.LeaseID, to lease) {
	l.allocate()
	if old, _ := l.byID.Set(id, to); old.isUnrenewed() {
		l.unrenewed--
	}
	if to.isUnrenewed() {
		l.unrenewed++
	}
}

// remove deletes a lease if it exists. The trees must exist.
func (l *leases) remove(id kv.LeaseID) {
	if old, _ := l.byID.Delete(id); old.isUnrenewed() {
		l.unrenewed--
	}
}

// scan calls fn with each lease in the order of the ids, until it returns false.
func (l *leases) scan(fn func(kv.LeaseID, lease) bool) {
	if l.byID != nil {
		l.byID.Scan(fn)
	}
}

// changeAll calls change for each lease, and stores the result.
func (l *leases) changeAll(change func(*lease)) {
	if l.byID == nil {
		return
	}
	ids, all := l.byID.KeyValues()
	for i, id := range ids {
		change(&all[i])
		l.set(id, all[i])
	}
}

// allocate creates the trees if they do not exist yet.
func (l *leases) allocate() {
	if l.byID == nil {
		l.byID, l.keys = btree.NewMap[kv.LeaseID, lease](degree), btree.NewMap[string, struct{}](degree)
	}
}

// indexKey returns the lease's id in 8 bytes, followed by the key. So the keys of a lease are adjacent and sorted.
func indexKey(id kv.LeaseID, key string) string {
	return string(append(binary.BigEndian.AppendUint64(make([]byte, 0, 8+len(key)), uint64(id)), key...))
}

// move detaches a key from one lease and attaches it to another. 0 stands for no lease.
func (l *leases) move(key string, from, to kv.LeaseID) {
	if from == to {
		return
	}
	l.allocate() // the history in a snapshot may name leases although none exists any more
	if from != 0 {
		l.keys.Delete(indexKey(from, key))
	}
	if to != 0 {
		l.keys.Set(indexKey(to, key), struct{}{})
	}
}

// revokeIfUnused ends a per-key lease if no key is attached to it, and reports whether it did.
func (l *leases) revokeIfUnused(id kv.LeaseID) (ended bool) {
	if found, ok := l.get(id); !ok || !found.perKey {
		return false
	}
	inUse := false
	l.ascendKeys(id, func(string) bool {
		inUse = true
		return false
	})
	if inUse {
		return false
	}
	l.remove(id)
	return true
}

// ascendKeys calls fn with the keys of a lease in order, until it returns false.
func (l *leases) ascendKeys(id kv.LeaseID, fn func(key string) bool) {
	if l.keys == nil {
		return
	}
	first := indexKey(id, "")
	l.keys.Ascend(first, func(k string, _ struct{}) bool {
		return k[:len(first)] == first && fn(k[len(first):])
	})
}

// disableRenewals makes all leases final. After acknowledged writes may have been lost, a lock may have another holder
// than the map shows. The failed renewal makes each holder give up before another client can get the lock.
func (l *leases) disableRenewals() { l.changeAll(func(found *lease) { found.final = true }) }

// ttl returns the full time of a lease, or 0 if it does not exist.
func (l *leases) ttl(id kv.LeaseID) time.Duration {
	found, _ := l.get(id)
	return found.ttl
}

// ttlOf returns the full time of the lease of an entry. It returns 0 if p is nil or has no lease.
func (l *leases) ttlOf(p *packed) time.Duration {
	if p == nil || l.len() == 0 {
		return 0
	}
	return l.ttl(p.unpack().Lease)
}

// ttls returns the full time of the lease of each entry, or 0 for an entry without one.
func (l *leases) ttls(entries []*kv.Entry) []time.Duration {
	all := make([]time.Duration, len(entries))
	for i, e := range entries {
		all[i] = l.ttl(e.Lease)
	}
	return all
}

// Lease describes a lease, and reports whether it exists. It lists the lease's keys if keys is true. It does not set
// Left, which only the primary knows.
func (s *state) Lease(id kv.LeaseID, keys bool) (l kv.Lease, ok bool) {
	found, ok := s.leases.get(id)
	l.ID, l.TTL = id, found.ttl
	if ok && keys {
		s.leases.ascendKeys(id, func(key string) bool {
			l.Keys = append(l.Keys, key)
			return true
		})
	}
	return l, ok
}

// leaseKeyCost estimates the bytes that a key of a lease takes in an answer, besides its own.
const leaseKeyCost = 16

// LeaseKeys returns the keys of a lease. The error has the code too_large if they take more than [MaxRead] bytes.
func (v MeteredReadView) LeaseKeys(id kv.LeaseID) (keys []string, err error) {
	size := 0
	v.leases.ascendKeys(id, func(key string) bool {
		keys = append(keys, key)
		size += len(key) + leaseKeyCost
		return size <= MaxRead && v.meter.Pace(itemSteps)
	})
	if size > MaxRead {
		return nil, problem.Errorf(problem.TooLarge,
			"keys of the lease exceed the response limit of %d bytes: read them as a range", MaxRead)
	}
	return keys, v.meter.Err()
}

// LeaseCount returns the number of leases.
func (s *state) LeaseCount() int { return s.leases.len() }

// LeaseTime is what a map knows of the time of a lease.
type LeaseTime struct {
	TTL   time.Duration // the full time
	Final bool          // the lease cannot be renewed any more
	// Unrenewed means that the lease was granted after the first clock record, and has no renewal record. A primary must
	// commit that record before it answers a renewal.
	Unrenewed bool
	// Started means that the lease is unrenewed, and that a clock record has followed its grant. The next epoch then
	// counts its time from Start on the lease clock. It starts any other lease with its full time.
	Started bool
	Start   time.Duration
}

func (s *state) timeOf(l lease) LeaseTime {
	t := LeaseTime{TTL: l.ttl, Final: l.final, Unrenewed: l.isUnrenewed()}
	t.Start, t.Started = s.clock.startOf(l)
	return t
}

// LeaseTime returns the time of a lease, or the zero value if it does not exist.
func (s *state) LeaseTime(id kv.LeaseID) LeaseTime {
	l, _ := s.leases.get(id)
	return s.timeOf(l)
}

// Leases calls fn with each lease in the order of the ids, until fn returns false.
func (s *state) Leases(fn func(kv.LeaseID, LeaseTime) bool) {
	s.leases.scan(func(id kv.LeaseID, l lease) bool { return fn(id, s.timeOf(l)) })
}
