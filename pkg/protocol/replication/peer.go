package replication

import (
	"sort"
	"time"

	"understudy.example/pkg/protocol"
)

// peer is what a primary knows about a standby. It lasts for one epoch, through all connections of the standby.
type peer struct {
	uuid protocol.UUID

	conn          ConnID    // the open connection whose handshake was accepted, 0 for none
	newestConn    ConnID    // the highest conn so far; handshakes of older connections may still arrive
	everConnected bool      // a handshake was accepted in this epoch
	closedAt      time.Time // when conn last became 0
	// boot and address identify the process of the last handshake.
	boot    protocol.Boot
	address string

	durable     protocol.Seq // the highest seq that it has acknowledged since the last handshake
	behindBytes int64        // the bytes of journal that it has not acknowledged
	lostRecords bool         // it returned without committed records, and can still be promoted
	trouble     string       // why it cannot store records, as it has reported; "" if it can

	entering  bool // it is in the view, and its addition is not requested yet
	enteredAt time.Time

	answeredRound uint64    // the newest confirm round that it has answered
	awaitedRound  uint64    // the unanswered round for which the primary measures its wait
	awaitedSince  time.Time // when that wait began; zero if no answer is missing

	slow         slowness
	inSyncSince  time.Time     // zero while it is not in the in-sync set
	keepOutUntil time.Time     // it may not enter the view before this time
	backoff      time.Duration // how long it was last kept out
}

// maxAppendTimes bounds the entries of appendTimes. Beyond it, new records are merged into the last entry, so
// they look older than they are.
const maxAppendTimes = 8192

// appendTimes remembers when records were appended, until the whole view has them on disk. The primary computes
// from it how long it has waited for a standby.
type appendTimes struct {
	entries []appendTime // ordered by seq
}

// appendTime says that the records after those of the entry before, up to seq, were appended at a time.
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

// oldestAfter returns when the first remembered record above seq was appended, or false if there is none.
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

// slownessBuckets is the number of parts into which slowness divides its window.
const slownessBuckets = 10

// slowness adds up the time that the primary has waited for a standby, in a sliding window. It finds a standby
// that delays many writes, although none of its answers is late enough for a timeout.
type slowness struct {
	buckets      [slownessBuckets]time.Duration // a ring
	newest       int64                          // the number of the newest bucket, counted from origin
	origin       time.Time                      // the first use; time since then is independent of the wall clock
	countedUntil time.Time                      // waits before this time are in the buckets already
	ackedAt      time.Time                      // when the last acknowledgement arrived
}

func (s *slowness) add(now time.Time, d, window time.Duration) {
	s.slide(now, window)
	s.buckets[s.newest%slownessBuckets] += d
}

func (s *slowness) sum(now time.Time, window time.Duration) time.Duration {
	s.slide(now, window)
	var total time.Duration
	for _, bucket := range s.buckets {
		total += bucket
	}
	return total
}

// subtract takes back up to d of the added time, beginning with the newest.
func (s *slowness) subtract(d time.Duration) {
	for age := range int64(slownessBuckets) {
		if d <= 0 {
			return
		}
		bucket := &s.buckets[(s.newest-age+slownessBuckets)%slownessBuckets]
		part := min(*bucket, d)
		*bucket -= part
		d -= part
	}
}

// slide moves the window so that it ends at now, and empties the buckets that it has left behind.
func (s *slowness) slide(now time.Time, window time.Duration) {
	if s.origin.IsZero() {
		s.origin = now
	}
	present := int64(now.Sub(s.origin) / (window / slownessBuckets))
	for ; s.newest < present; s.newest++ {
		if present-s.newest > slownessBuckets {
			s.buckets = [slownessBuckets]time.Duration{}
			s.newest = present - 1
		}
		s.buckets[(s.newest+1)%slownessBuckets] = 0
	}
}
