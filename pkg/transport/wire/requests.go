package wire

import (
	"math/bits"
	"time"

	"understudy.example/pkg/problem"
)

// Latencies counts requests by the time that they took. Element 0 has those under 64 µs, and each
// further one those under twice the time of the one before. The last one has all others too.
type Latencies [16]uint64

// Sum returns the number of requests.
func (l Latencies) Sum() (all uint64) {
	for _, n := range l {
		all += n
	}
	return all
}

// LatencyOf returns the element of [Latencies] that counts a request.
func LatencyOf(took time.Duration) int {
	const shortest = 64 * time.Microsecond
	return min(bits.Len64(uint64(max(0, took)/shortest)), len(Latencies{})-1)
}

// Waits is what a process has seen of failed and slow requests. It repeats what earlier messages
// had, so a message may be lost or come twice.
type Waits struct {
	Run    int64  `json:"run"`    // differs after a restart
	Failed uint64 `json:"failed"` // since the start
	Second int64  `json:"second"` // since the start
	// LongestUS has the microseconds of the longest request that ended in Second, and in each second
	// before. That is more than twice the time after which monitors ask each other again.
	LongestUS [6]uint32 `json:"longest_us"`
}

// PathWaited is where the Go library posts [Waited] to a monitor.
const PathWaited = "/v1/waited"

// Waited is what a client has seen since its last such message. No process can count this: the
// library waits for a new primary by itself.
type Waited struct {
	Failed    uint64 `json:"failed"`
	LongestUS uint32 `json:"longest_us"`
}

// The limits of one [Waited].
const (
	MaxFailed  = 1_000_000
	MaxLongest = time.Hour
)

// Check returns an error if w is over a limit.
func (w Waited) Check() error {
	if w.Failed > MaxFailed || int64(w.LongestUS) > MaxLongest.Microseconds() {
		return problem.Errorf(problem.BadRequest, "failed is %d and longest_us %d: they may be at most %d and %d", w.Failed, w.LongestUS, MaxFailed, MaxLongest.Microseconds())
	}
	return nil
}
