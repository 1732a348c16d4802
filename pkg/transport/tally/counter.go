// Package tally counts the requests of a cluster as its clients see them: how many there were, how
// many failed, and how long the longest took.
//
// Replicas count the requests that they answer. They cannot see a request that fails or waits for lack of a primary.
// So [Observed] measures failures and durations where requests wait: in the process that the client has reached, or in
// the Go library. No request counts twice.
//
// Each process has a [Counter], and reports it to the monitors. Each monitor adds the reports up in an [Hour], so the
// numbers survive the loss of a node. A [Summary] presents them. Read observed.go, counter.go and hour.go in this order.
package tally

import (
	"sync/atomic"
	"time"

	"understudy.example/pkg/transport/wire"
)

// Counter counts the failed requests of one process, and keeps the longest duration in each of the last seconds.
// Its methods may be called concurrently.
type Counter struct {
	start  time.Time
	failed atomic.Uint64
	// longest is a ring with an element for each of the last seconds. The upper 32 bits have the number of the second,
	// and the lower ones the microseconds of its longest request. Both a longer request and a later second make a larger
	// value. So an atomic maximum updates an element or reuses it, and no lock is needed.
	longest [len(wire.Waits{}.LongestUS)]atomic.Uint64
}

// NewCounter returns a counter that begins now.
func NewCounter() *Counter { return &Counter{start: time.Now()} }

// second returns the number of the present second, counted from began.
func (c *Counter) second() int64 { return int64(time.Since(c.start) / time.Second) }

// Add counts requests that end now: how many of them failed, and how long the longest took.
func (c *Counter) Add(failed uint64, longest time.Duration) {
	if failed > 0 {
		c.failed.Add(failed)
	}
	second := uint64(c.second())
	element := &c.longest[second%uint64(len(c.longest))]
	value := second<<32 | uint64(Microseconds(longest))
	for {
		old := element.Load()
		if value <= old || element.CompareAndSwap(old, value) {
			return
		}
	}
}

// Microseconds converts a duration to the unit of [wire.Waits]. It cuts the duration to [wire.MaxLongest].
func Microseconds(d time.Duration) uint32 { return uint32(min(d, wire.MaxLongest).Microseconds()) }

// Read returns the report for the monitors. It resets nothing, so a report may be lost or repeated.
func (c *Counter) Read() wire.Waits {
	w := wire.Waits{Run: c.start.UnixMicro(), Failed: c.failed.Load(), Second: c.second()}
	for i := range c.longest {
		v := c.longest[i].Load()
		if ago := w.Second - int64(v>>32); ago >= 0 && ago < int64(len(w.LongestUS)) {
			w.LongestUS[ago] = max(w.LongestUS[ago], uint32(v))
		}
	}
	return w
}
