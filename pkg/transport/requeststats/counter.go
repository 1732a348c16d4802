// Package requeststats measures a cluster's requests from the clients' point of view: their number, their failures and their
// maximum latency.
//
// Replicas count the requests that they serve, but cannot see a request that fails or waits because there is no
// primary. [Instrument] therefore measures failures and latency where requests wait: in the process that the client
// connected to, or in the Go library. No request is counted twice.
//
// Each process reports its [Counter] to the monitors. Each monitor aggregates the reports in an [Hour], so the numbers
// survive the loss of a node, and presents them as a [Summary]. Read instrument.go, counter.go and hour.go, in that
// order.
//
// The package may import other transport packages, pkg/kv, pkg/sys, pkg/protocol and pkg/problem.
package requeststats

import (
	"sync/atomic"
	"time"

	"understudy.example/pkg/transport/wire"
)

// Counter counts a process's failed requests and tracks the maximum latency in each of the last few seconds. It is safe
// for concurrent use.
type Counter struct {
	start  time.Time
	failed atomic.Uint64
	// longest is a ring buffer with one element per second. The upper 32 bits hold the second, and the lower 32 bits
	// its maximum latency in microseconds. Both a higher latency and a later second yield a larger value, so an atomic
	// maximum either updates or recycles an element without locking.
	longest [len(wire.RequestStats{}.LongestUS)]atomic.Uint64
}

// NewCounter returns a counter that starts now.
func NewCounter() *Counter { return &Counter{start: time.Now()} }

// second returns the number of whole seconds since start.
func (c *Counter) second() int64 { return int64(time.Since(c.start) / time.Second) }

// Add records requests that have just completed, given the number that failed and their maximum latency.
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

// Microseconds converts d to the unit of [wire.RequestStats], capping it at [wire.MaxLatency].
func Microseconds(d time.Duration) uint32 { return uint32(min(d, wire.MaxLatency).Microseconds()) }

// Read returns a report for the monitors. It does not reset the counter, so lost or duplicated reports are harmless.
func (c *Counter) Read() wire.RequestStats {
	w := wire.RequestStats{RunID: c.start.UnixMicro(), Failed: c.failed.Load(), Second: c.second()}
	for i := range c.longest {
		v := c.longest[i].Load()
		if age := w.Second - int64(v>>32); age >= 0 && age < int64(len(w.LongestUS)) {
			w.LongestUS[age] = max(w.LongestUS[age], uint32(v))
		}
	}
	return w
}
