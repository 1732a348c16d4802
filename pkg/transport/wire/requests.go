package wire

import (
	"math/bits"
	"time"

	"understudy.example/pkg/problem"
)

// Latencies is a request latency histogram. Bucket 0 counts requests under 64 µs, and the upper bound doubles with
// each subsequent bucket. The last bucket is unbounded.
type Latencies [16]uint64

// Sum returns the number of requests.
func (l Latencies) Sum() (all uint64) {
	for _, n := range l {
		all += n
	}
	return all
}

// LatencyBucket returns the index of the [Latencies] bucket for latency.
func LatencyBucket(latency time.Duration) int {
	const shortest = 64 * time.Microsecond
	return min(bits.Len64(uint64(max(0, latency)/shortest)), len(Latencies{})-1)
}

// RequestPaths counts the requests that a node has served since it started, by the path on which they arrived.
type RequestPaths struct {
	Monitor uint64 `json:"monitor"` // forwarded by a monitor
	Direct  uint64 `json:"direct"`  // from a local proxy, the Go library, or a client of a node
}

// RequestStats summarizes a process's failed and slow requests. It repeats the data of earlier messages, so lost or
// duplicated messages are harmless.
type RequestStats struct {
	RunID  int64  `json:"run_id"` // identifies this run of the process
	Failed uint64 `json:"failed"` // failed requests since process start
	Second int64  `json:"second"` // current second since process start
	// LongestUS[i] is the maximum latency, in microseconds, of the requests that completed in second Second-i. The
	// array covers more than twice the interval at which monitors exchange these messages.
	LongestUS [6]uint32 `json:"longest_us"`
}

// PathClientReport is where the Go library posts [ClientReport] to a monitor.
const PathClientReport = "/v1/waited"

// QueryLibrary is the URL query with which the Go library marks its RPC connections and its reports, so that servers
// count its requests in their metrics. Members and local proxies omit it, because they count their own.
const QueryLibrary = "client=library"

// ClientReport holds the Go library's observations since its previous report. Monitors and nodes cannot measure this,
// because the library waits for a new primary on the client side.
type ClientReport struct {
	Failed    uint64 `json:"failed"`
	LongestUS uint32 `json:"longest_us"`
}

// Limits for a single [ClientReport].
const (
	MaxFailed  = 1_000_000
	MaxLatency = time.Hour
)

// Check returns an error if r exceeds a limit.
func (r ClientReport) Check() error {
	if r.Failed > MaxFailed || int64(r.LongestUS) > MaxLatency.Microseconds() {
		return problem.Errorf(problem.BadRequest, "failed is %d and longest_us %d: the limits are %d and %d",
			r.Failed, r.LongestUS, MaxFailed, MaxLatency.Microseconds())
	}
	return nil
}
