package replica

import (
	"time"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/store"
)

const (
	// leaseStep is the most by which one confirm round moves the clock of the leases.
	leaseStep = 200 * time.Millisecond
	// leaseTick is how often a round is begun for it.
	leaseTick = 100 * time.Millisecond
	// leaseWait is the longest that a round may take to count. If writes take longer to be committed,
	// renewals cannot be answered in time either.
	leaseWait = time.Second
	// leaseScan is how often all leases are searched for those that have ended, at least. A bound
	// keeps the sums below the highest duration: the longest lease lasts nearly as long.
	leaseScan = time.Hour
	// maxEnded bounds the leases that end in one batch.
	maxEnded = 1000
)

// leaseClock tells the primary when leases end. It moves only while confirm rounds prove that this
// replica is the primary and commits what is written: time that passes otherwise does not count, since
// a holder could not have renewed its lease. Each epoch begins with the full time for all leases.
//
// The lock of the core guards the fields.
type leaseClock struct {
	now    time.Duration
	moved  time.Time    // up to which now has counted
	rounds []leaseRound // that may still count, in order
	leases map[kv.LeaseID]leaseTime
	next   time.Duration // no lease ends before
	ended  protocol.Seq  // the newest record that has ended a lease
}

// leaseRound is a confirm round that moves the clock.
type leaseRound struct {
	number  uint64
	began   time.Time    // its confirm is sent after that
	written protocol.Seq // the newest record at that time
}

type leaseTime struct {
	ttl     time.Duration
	began   time.Duration // by the clock
	granted protocol.Seq  // the record
	final   bool          // it cannot be renewed any more
	// lock: a lock can hang on it. Its holder may count on it for longer than is right.
	lock bool
}

func (t leaseTime) lasts() time.Duration { return store.Lasts(t.ttl, t.lock) }

// begin starts the full time of all leases of a map. A new primary knows neither when they were
// renewed, nor which of them are locks.
func (c *leaseClock) begin(m *store.Map, now time.Time) {
	c.leases = nil
	c.skip(now)
	c.follow(m, now)
}

// follow takes the leases of a map. Those that the clock does not know have their full time. All others
// have ended with the newest record at the latest.
func (c *leaseClock) follow(m *store.Map, now time.Time) {
	had, at := c.leases, m.Position().Seq
	c.leases, c.next, c.ended = make(map[kv.LeaseID]leaseTime, m.LeaseCount()), 0, at
	m.Leases(func(id kv.LeaseID, ttl time.Duration, final bool) bool {
		t, known := had[id]
		if !known || t.granted > at {
			t = leaseTime{ttl: ttl, began: c.present(now), granted: at, final: final, lock: true}
		}
		c.leases[id] = t
		return true
	})
}

// start starts the full time of a lease.
func (c *leaseClock) start(id kv.LeaseID, t leaseTime, now time.Time) {
	if len(c.leases) == 0 { // the clock has stood still
		c.skip(now)
		c.next = c.now + leaseScan
	}
	t.began = c.present(now)
	c.next = min(c.next, c.now+min(t.lasts(), leaseScan))
	c.leases[id] = t
}

// present returns the highest value that the clock can get for this moment. A lease that began at the
// lower value of now would end early.
func (c *leaseClock) present(now time.Time) time.Duration {
	return c.now + min(now.Sub(c.moved), time.Duration(len(c.rounds)+1)*leaseStep)
}

// skip leaves out the time up to now.
func (c *leaseClock) skip(now time.Time) { c.moved, c.rounds = now, nil }

// joined notes a confirm round that begins after now.
func (c *leaseClock) joined(r leaseRound) {
	if n := len(c.rounds); n > 0 && c.rounds[n-1].number == r.number {
		c.rounds[n-1] = r
		return
	}
	c.rounds = append(c.rounds, r)
}

// count moves the clock to the beginning of each round that is confirmed, once all that had been
// written before is committed.
func (c *leaseClock) count(confirmed uint64, commit protocol.Seq, now time.Time) {
	for len(c.rounds) > 0 {
		r := c.rounds[0]
		late := now.Sub(r.began) > leaseWait
		if !late && (r.number > confirmed || r.written > commit) {
			return
		}
		if !late {
			c.now += min(r.began.Sub(c.moved), leaseStep)
		}
		c.moved, c.rounds = r.began, c.rounds[1:]
	}
}

// isOver reports whether a lease has ended.
func (c *leaseClock) isOver(t leaseTime) bool { return c.now-t.began >= t.lasts() }

// runOut returns leases that have ended.
func (c *leaseClock) runOut() (ids []kv.LeaseID) {
	if len(c.leases) == 0 || c.now < c.next {
		return nil
	}
	c.next = c.now + leaseScan
	for id, t := range c.leases {
		if c.isOver(t) && len(ids) < maxEnded {
			ids = append(ids, id)
		}
		c.next = min(c.next, c.now+min(t.lasts()-(c.now-t.began), leaseScan))
	}
	return ids
}

// left returns for how long the holder of a lease can count on it.
func (c *leaseClock) left(t leaseTime, now time.Time) time.Duration {
	return min(t.ttl, max(0, t.ttl-(c.present(now)-t.began)))
}
