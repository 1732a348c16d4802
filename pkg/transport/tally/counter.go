// Package tally counts the requests of a cluster as its clients see them: how many there were, how
// many failed, and how long the longest took.
//
// Replicas count the requests that they answer. Failures and waits are counted where a request waits
// for a primary, by [Observed]: in the process that the client reached, or in the Go library. So no
// request counts twice. Each process has a [Counter]. Each monitor adds all of them up in an [Hour],
// which therefore outlasts the nodes.
package tally

import (
	"sync/atomic"
	"time"

	"understudy.example/pkg/transport/wire"
)

// Counter has the failures and waits of one process. Its methods may be called concurrently.
type Counter struct {
	began  time.Time
	failed atomic.Uint64
	// longest is a ring with a second in the upper half of each element, and the microseconds of its
	// longest request in the lower half. A later second is a larger number, so no lock is needed.
	longest [len(wire.Waits{}.LongestUS)]atomic.Uint64
}

// NewCounter returns a counter that begins now.
func NewCounter() *Counter { return &Counter{began: time.Now()} }

func (c *Counter) second() int64 { return int64(time.Since(c.began) / time.Second) }

// Add counts requests that end now: how many of them failed, and how long the longest took.
func (c *Counter) Add(failed uint64, longest time.Duration) {
	if failed > 0 {
		c.failed.Add(failed)
	}
	second := uint64(c.second())
	place, now := &c.longest[second%uint64(len(c.longest))], second<<32|uint64(Microseconds(longest))
	for old := place.Load(); now > old && !place.CompareAndSwap(old, now); {
		old = place.Load()
	}
}

// Microseconds returns a wait as messages have it. It is at most [wire.MaxLongest].
func Microseconds(d time.Duration) uint32 { return uint32(min(d, wire.MaxLongest).Microseconds()) }

// Read returns what was counted.
func (c *Counter) Read() wire.Waits {
	w := wire.Waits{Run: c.began.UnixMicro(), Failed: c.failed.Load(), Second: c.second()}
	for i := range c.longest {
		v := c.longest[i].Load()
		if ago := w.Second - int64(v>>32); ago >= 0 && ago < int64(len(w.LongestUS)) {
			w.LongestUS[ago] = max(w.LongestUS[ago], uint32(v))
		}
	}
	return w
}
