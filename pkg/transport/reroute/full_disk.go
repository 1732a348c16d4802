package reroute

import (
	"context"
	"sync/atomic"
	"time"
)

// FullDiskWindow is how long a client retries the requests that a full disk rejects, in case a standby takes over.
const FullDiskWindow = 3 * time.Second

// retryWindow is the [FullDiskWindow] that all requests of a client share. If each had its own and no standby had space,
// every write would hang before it failed, and would soon occupy all of an application's workers.
//
// The zero value is ready to use. It is safe for concurrent use.
type retryWindow struct {
	end atomic.Pointer[time.Time] // nil until the first rejection
}

// open starts the window unless it has been started, and returns its end, which may have passed.
func (w *retryWindow) open() time.Time {
	if end := w.end.Load(); end != nil {
		return *end
	}

	end := time.Now().Add(FullDiskWindow)
	w.end.Store(&end)
	return end
}

// reset lets the next rejection start a new window.
func (w *retryWindow) reset() {
	if w.end.Load() != nil { // Every write calls this, and a load does not contend.
		w.end.Store(nil)
	}
}

// retryOnFullDisk records that a full disk has rejected r, and reports whether to try again. The only reads that get here
// are those that need a write, to delete an expired key.
func (r *request) retryOnFullDisk(ctx context.Context) bool {
	// A request keeps its first window, because smaller writes may succeed in the meantime.
	if r.fullDiskUntil.IsZero() {
		r.fullDiskUntil = r.client.fullDisk.open()
	}

	// Stop ahead of the deadline, so that the caller gets this rejection rather than a timeout or an unknown outcome.
	remaining := r.client.RequestTimeout() - time.Since(r.start)
	if deadline, ok := ctx.Deadline(); ok {
		remaining = min(remaining, time.Until(deadline))
	}
	return remaining > overloadDelay && time.Now().Before(r.fullDiskUntil)
}
