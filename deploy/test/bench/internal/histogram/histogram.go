// Package histogram counts durations in fixed buckets at most 1.6% wide, like HdrHistogram. Recording takes a few
// instructions and does not allocate.
package histogram

import (
	"math"
	"math/bits"
	"time"
)

const (
	subBits    = 6 // 64 buckets per power of two
	subBuckets = 1 << subBits
	buckets    = (64 - subBits + 1) * subBuckets
)

// Histogram counts durations. The zero value is ready to use. It is not safe for concurrent use; give each goroutine
// its own and merge them.
type Histogram struct {
	counts [buckets]uint64
	count  uint64
	max    time.Duration
}

// Record counts d. Negative durations count as zero.
func (h *Histogram) Record(d time.Duration) {
	d = max(d, 0)
	h.counts[bucket(uint64(d))]++
	h.count++
	h.max = max(h.max, d)
}

// Merge adds the counts of other to h.
func (h *Histogram) Merge(other *Histogram) {
	for i, n := range other.counts {
		h.counts[i] += n
	}
	h.count += other.count
	h.max = max(h.max, other.max)
}

// Count returns the number of recorded durations.
func (h *Histogram) Count() uint64 { return h.count }

// Max returns the exact maximum duration.
func (h *Histogram) Max() time.Duration { return h.max }

// Quantile returns the q-quantile for q in [0, 1], overestimated by at most one bucket. It returns zero for an empty
// histogram.
func (h *Histogram) Quantile(q float64) time.Duration {
	if h.count == 0 {
		return 0
	}
	rank := min(uint64(math.Ceil(q*float64(h.count))), h.count)
	seen := uint64(0)
	for i, n := range h.counts {
		seen += n
		if seen >= max(rank, 1) {
			return min(time.Duration(highest(i)), h.max)
		}
	}
	return h.max
}

// bucket returns the bucket index of v. Values below 2*subBuckets are exact; larger ones are indexed by their highest
// bit and the following subBits bits.
func bucket(v uint64) int {
	shift := max(bits.Len64(v)-subBits-1, 0)
	return shift*subBuckets + int(v>>shift)
}

// highest returns the largest value that falls into bucket i.
func highest(i int) uint64 {
	if i < 2*subBuckets {
		return uint64(i)
	}
	shift := i/subBuckets - 1
	sub := uint64(i - shift*subBuckets)
	return (sub+1)<<shift - 1
}
