package wire

import (
	"math/bits"
	"time"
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
