package wire

import (
	"math/bits"
	"time"

	"understudy.example/pkg/problem"
)

// Latencies is a histogram of the durations of requests. Element 0 counts those under 64 µs, and the bound doubles
// with each further element. The last element has no upper bound.
type Latencies [16]uint64

// Sum returns the number of requests.
func (l Latencies) Sum() (all uint64) {
	for _, n := range l {
		all += n
	}
	return all
}

// LatencyOf returns the index in [Latencies] for a request that took so long.
func LatencyOf(took time.Duration) int {
	const shortest = 64 * time.Microsecond
	return min(bits.Len64(uint64(max(0, took)/shortest)), len(Latencies{})-1)
}

// Waits is a process's summary of its failed and slow requests. It repeats what earlier messages had, so a message may
// be lost or arrive twice.
type Waits struct {
	Run    int64  `json:"run"`    // identifies this run of the process
	Failed uint64 `json:"failed"` // failed requests since the start
	Second int64  `json:"second"` // the present second, counted from the start
	// LongestUS[i] is the duration of the longest request that ended in second Second-i, in microseconds. The array
	// covers more than twice the interval at which monitors exchange these messages.
	LongestUS [6]uint32 `json:"longest_us"`
}

// PathWaited is where the Go library posts [Waited] to a monitor.
const PathWaited = "/v1/waited"

// Waited is what the Go library has seen since its last such message. No monitor or node can count this, because the
// library waits for a new primary by itself.
type Waited struct {
	Failed    uint64 `json:"failed"`
	LongestUS uint32 `json:"longest_us"`
}

// UserReport is the sum of what the programs of one user have reported.
type UserReport struct {
	User string `json:"user"`
	Waited
}

// The limits of one [Waited].
const (
	MaxFailed  = 1_000_000
	MaxLongest = time.Hour
)

// Check returns an error if w is over a limit.
func (w Waited) Check() error {
	if w.Failed > MaxFailed || int64(w.LongestUS) > MaxLongest.Microseconds() {
		return problem.Errorf(problem.BadRequest, "failed is %d and longest_us %d: the limits are %d and %d",
			w.Failed, w.LongestUS, MaxFailed, MaxLongest.Microseconds())
	}
	return nil
}
