package replication

import (
	"sort"
	"time"

	"understudy.example/pkg/protocol"
)

// peer tracks a standby's progress on the primary. It lives for one epoch and survives reconnections.
type peer struct {
	uuid protocol.UUID

	conn          ConnID    // open connection with an accepted handshake, or 0
	latestConn    ConnID    // highest conn seen; handshakes on older connections may still arrive
	everConnected bool      // a handshake was accepted in this epoch
	closedAt      time.Time // when conn was last reset to 0
	// incarnation and address identify the process that sent the last handshake.
	incarnation protocol.Incarnation
	address     string

	durable     protocol.Seq // highest seq acknowledged since the last handshake
	progressAt  time.Time    // when durable last advanced while in sync
	lagBytes    int64        // unacknowledged journal bytes
	lostRecords bool         // reconnected without committed records but is still promotable
	fault       string       // reported reason it cannot store records, or ""

	entering  bool // in the maximal set, but its addition is not yet requested
	enteredAt time.Time

	ackedRound   uint64    // latest read-index round acknowledged
	pendingRound uint64    // outstanding round whose wait is being timed
	pendingSince time.Time // start of that wait; zero if nothing is outstanding

	writeDelay writeDelay
	readLease  readLease // of the stream on conn

	inSyncSince   time.Time     // zero while not in the in-sync set
	excludedUntil time.Time     // excluded from the maximal set until this time
	backoff       time.Duration // duration of the last exclusion
	// disconnected is the process whose removal was last requested, if the reason was a lost connection.
	disconnected protocol.Incarnation
}

// maxAppendTimes limits the size of appendTimes. Beyond the limit, new records are merged into the last entry, which
// overestimates their age.
const maxAppendTimes = 8192

// appendTimes tracks when records were appended, until they are durable on the entire maximal set. The primary uses it
// to measure how long it has been waiting for a standby.
type appendTimes struct {
	entries []appendTime // sorted by seq
}

// appendTime is the append time of the records after the previous entry, up to and including seq.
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

// oldestAfter returns the append time of the first tracked record after seq, or false if there is none.
func (a *appendTimes) oldestAfter(seq protocol.Seq) (time.Time, bool) {
	i := sort.Search(len(a.entries), func(i int) bool { return a.entries[i].seq > seq })
	if i == len(a.entries) {
		return time.Time{}, false
	}
	return a.entries[i].at, true
}

func (a *appendTimes) discardUpTo(upTo protocol.Seq) {
	i := sort.Search(len(a.entries), func(i int) bool { return a.entries[i].seq > upTo })
	if i > 0 {
		a.entries = a.entries[:copy(a.entries, a.entries[i:])]
	}
}

const (
	// slowWriteDelay is the added write latency above which a standby is reported as slow.
	slowWriteDelay = 50 * time.Millisecond
	// writeDelayInterval is the period over which latencies are averaged.
	writeDelayInterval = time.Second
	// slowIntervals is the score at which a standby is reported as slow.
	slowIntervals = 5
	// writeDelayExpiry is how long a measurement remains valid without writes.
	writeDelayExpiry = time.Minute
)

// writeDelay detects an in-sync standby that slows down writes. The result is only reported to operators, because the
// primary cannot distinguish a failing disk from network distance, and removing the standby would trade redundancy for
// latency.
//
// In each interval with writes, the standby's latency is compared with that of the primary's own disk. The local
// latency is doubled, because even on an equally fast standby a record may have to wait for the preceding fsync. A slow
// interval increments a score and a fast one decrements it. The standby is reported from the time the score reaches
// slowIntervals until it returns to zero, and the threshold is halved during that time. This hysteresis keeps the
// status from flapping on a single stall or a latency near the threshold.
type writeDelay struct {
	start          time.Time // start of the current interval
	standby, local meanLatency
	score          int
	reported       time.Duration // delay in the latest slow interval, or 0 if not reported as slow
}

// addAck records the latency from appending a record to its acknowledgement.
func (w *writeDelay) addAck(latency time.Duration, now time.Time) {
	w.advance(now)
	w.standby.add(latency)
}

// addSync records the latency from appending a record to its local fsync.
func (w *writeDelay) addSync(latency time.Duration, now time.Time) {
	w.advance(now)
	w.local.add(latency)
}

// advance scores the current interval and starts the next one if the interval has elapsed. A local fsync and the
// corresponding acknowledgement can fall into different intervals, so an interval is extended until it contains samples
// of both.
func (w *writeDelay) advance(now time.Time) {
	age := now.Sub(w.start)
	if age >= writeDelayExpiry {
		*w = writeDelay{start: now}
		return
	}
	if age < writeDelayInterval || w.standby.count == 0 || w.local.count == 0 {
		return
	}
	threshold := slowWriteDelay
	if w.reported > 0 {
		threshold /= 2
	}
	if standby, local := w.standby.mean(), w.local.mean(); standby > 2*local+threshold {
		w.score = min(w.score+1, slowIntervals)
		if w.score == slowIntervals || w.reported > 0 {
			w.reported = (standby - local).Round(10 * time.Millisecond)
		}
	} else {
		w.score = max(w.score-1, 0)
		if w.score == 0 {
			w.reported = 0
		}
	}
	w.start, w.standby, w.local = now, meanLatency{}, meanLatency{}
}

// current returns the delay to report, or 0 if the standby is not known to be slow.
func (w *writeDelay) current(now time.Time) time.Duration {
	if now.Sub(w.start) >= writeDelayExpiry {
		return 0
	}
	return w.reported
}

// meanLatency is a duration-weighted mean latency. An unweighted mean would hide stalls, because few writes complete
// during a stall and many complete between stalls.
type meanLatency struct {
	count        int
	sum, squares float64 // of the latencies in nanoseconds
}

func (m *meanLatency) add(latency time.Duration) {
	m.count++
	m.sum += float64(latency)
	m.squares += float64(latency) * float64(latency)
}

func (m *meanLatency) mean() time.Duration { return time.Duration(m.squares / max(m.sum, 1)) }
