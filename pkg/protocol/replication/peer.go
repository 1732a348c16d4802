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
	latestConn    ConnID    // the highest conn so far; handshakes of older connections may still arrive
	everConnected bool      // a handshake was accepted in this epoch
	closedAt      time.Time // when conn last became 0
	// incarnation and address identify the process of the last handshake.
	incarnation protocol.Incarnation
	address     string

	durable     protocol.Seq // the highest seq that it has acknowledged since the last handshake
	behindBytes int64        // the bytes of journal that it has not acknowledged
	lostRecords bool         // it returned without committed records, and can still be promoted
	fault       string       // why it cannot store records, as it has reported; "" if it can

	entering  bool // it is in the view, and its addition is not requested yet
	enteredAt time.Time

	ackedRound   uint64    // the newest confirm round that it has answered
	awaitedRound uint64    // the unanswered round for which the primary measures its wait
	awaitedSince time.Time // when that wait began; zero if no answer is missing

	writeDelay writeDelay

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

const (
	// slowWriteDelay is how much a standby must add to writes to be reported as slow.
	slowWriteDelay = 50 * time.Millisecond
	// writeDelayInterval is the period over which latencies are averaged.
	writeDelayInterval = time.Second
	// slowIntervals is the score at which a standby is reported as slow.
	slowIntervals = 5
	// writeDelayExpiry is how long a measurement remains valid without writes.
	writeDelayExpiry = time.Minute
)

// writeDelay detects an in-sync standby that slows writes down. The result is only reported to operators, because
// the primary cannot tell a failing disk from distance, and removing the standby would trade a replica for latency.
//
// Each interval with writes compares the standby's latency with that of the primary's own disk. The latter counts
// twice, because on an equally fast standby a record may have to wait for the preceding sync. A slow interval raises
// a score and a fast one lowers it. The standby is reported from when the score reaches slowIntervals until it is
// back at zero. In that state the threshold is halved, so neither a single stall nor a latency near the threshold
// makes the status flap.
type writeDelay struct {
	start          time.Time // of the current interval
	standby, local meanLatency
	score          int
	reported       time.Duration // the delay in the latest slow interval, or 0 if the standby is not reported
}

// addAck records how long after its append a record was acknowledged.
func (w *writeDelay) addAck(latency time.Duration, now time.Time) {
	w.advance(now)
	w.standby.add(latency)
}

// addSync records how long after its append a record was on the primary's disk.
func (w *writeDelay) addSync(latency time.Duration, now time.Time) {
	w.advance(now)
	w.local.add(latency)
}

// advance scores the current interval and starts the next one, if it is over. A local sync and the corresponding
// acknowledgement can fall into different intervals, so an interval is extended until it contains both kinds.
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

// meanLatency is a mean in which each latency is weighted by its duration. A plain mean would hide stalls, because
// few writes complete during a stall and many between two stalls.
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
