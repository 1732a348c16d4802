package replication

import (
	"sort"
	"time"

	"understudy.example/pkg/protocol"
)

// peer is what a primary knows about a standby.
type peer struct {
	uuid protocol.UUID
	// conn is the connection that completed a handshake in this epoch, 0 for none.
	// durable is what was acknowledged on it.
	conn       ConnID
	newestConn ConnID // the newest that was accepted; older handshakes may still arrive
	durable    protocol.Seq
	// boot and address are those of the connected process.
	boot          protocol.Boot
	address       string
	hasLess       bool  // it returned without records that it had acknowledged, and is still in the view
	behind        int64 // bytes of journal that it has not acknowledged
	everConnected bool  // in this epoch
	closedAt      time.Time
	trouble       string // why it cannot store records, as it reports; "" if it can

	entering  bool // in the view, but its addition is not requested yet
	enteredAt time.Time

	confirmed    uint64
	confirmAwait uint64    // the unanswered confirm to which confirmSince belongs
	confirmSince time.Time // when that was sent; zero: none is unanswered

	slow         slowness
	keepOutUntil time.Time
	keepOutFor   time.Duration
	inSyncSince  time.Time
}

// maxAppendTimes bounds the memory. Beyond it, new records are merged into the last
// entry, so they look older than they are.
const maxAppendTimes = 8192

// appendTimes holds when the records that some standby has not acknowledged were
// appended. It has one entry for each batch, ordered by seq.
type appendTimes struct {
	entries []appendTime
}

type appendTime struct {
	seq protocol.Seq
	at  time.Time
}

func (a *appendTimes) add(seq protocol.Seq, at time.Time) {
	if n := len(a.entries); n >= maxAppendTimes {
		a.entries[n-1].seq = seq
		return
	}
	a.entries = append(a.entries, appendTime{seq, at})
}

// oldestAfter returns when the first record above seq was appended.
func (a *appendTimes) oldestAfter(seq protocol.Seq) (time.Time, bool) {
	i := sort.Search(len(a.entries), func(i int) bool { return a.entries[i].seq > seq })
	if i == len(a.entries) {
		return time.Time{}, false
	}
	return a.entries[i].at, true
}

func (a *appendTimes) forget(upTo protocol.Seq) {
	i := sort.Search(len(a.entries), func(i int) bool { return a.entries[i].seq > upTo })
	if i > 0 {
		a.entries = a.entries[:copy(a.entries, a.entries[i:])]
	}
}

// slowness adds up the time spent waiting for a standby, in ten buckets that together
// cover the window.
type slowness struct {
	buckets [10]time.Duration
	newest  int64     // number of the newest bucket since origin
	origin  time.Time // first use; elapsed time since then does not depend on the wall clock
	counted time.Time // the time up to which waits are counted
	acked   time.Time // the last acknowledgement
}

func (s *slowness) add(now time.Time, d, window time.Duration) {
	s.roll(now, window)
	s.buckets[s.newest%10] += d
}

func (s *slowness) sum(now time.Time, window time.Duration) time.Duration {
	s.roll(now, window)
	var total time.Duration
	for _, b := range s.buckets {
		total += b
	}
	return total
}

// forgive takes back the newest of the added time, up to d.
func (s *slowness) forgive(d time.Duration) {
	for i := range int64(len(s.buckets)) {
		if d <= 0 {
			return
		}
		b := &s.buckets[(s.newest-i+10)%10]
		part := min(*b, d)
		*b -= part
		d -= part
	}
}

func (s *slowness) roll(now time.Time, window time.Duration) {
	if s.origin.IsZero() {
		s.origin = now
	}
	n := int64(now.Sub(s.origin) / (window / 10))
	for ; s.newest < n; s.newest++ {
		if n-s.newest > int64(len(s.buckets)) {
			s.buckets = [10]time.Duration{}
			s.newest = n - 1
		}
		s.buckets[(s.newest+1)%10] = 0
	}
}
