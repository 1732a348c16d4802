package server

import (
	"context"
	"sync"
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/sys/wake"
)

// refreshTimeout bounds [node.refreshAssignment]. It is below the second that a client gives to each address.
const refreshTimeout = 500 * time.Millisecond

// refreshAssignment returns nil once the cached assignment is at least as new as the registry was at the call.
//
// A node must do that before it says that a map does not exist. The map may have been created a moment ago, or while
// the node was cut off. So it sends a heartbeat, and waits for the leading monitor's answer. Concurrent calls share
// that heartbeat.
func (n *node) refreshAssignment(ctx context.Context) error {
	if n.responsiveMonitors.Load() > 0 {
		ctx, cancel := context.WithTimeout(ctx, n.settings().ProbeTimeout(refreshTimeout))
		defer cancel()
		number := n.refreshes.request()
		n.monitors.heartbeatNow()
		if n.refreshes.await(ctx, number) {
			return nil
		}
	}
	return problem.RetryLater(problem.NoLeader,
		"map is not known to %s, which cannot reach the monitor leader to check whether it exists", n.opts.Name)
}

// refreshes numbers the calls of [node.refreshAssignment]. A heartbeat serves those that began before it was sent.
// The methods may be called concurrently.
type refreshes struct {
	progress wake.Signal // sent when served rises

	mu                sync.Mutex // guards the fields below
	requested, served uint64
}

// request returns the number of a new call.
func (r *refreshes) request() uint64 {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.requested++
	return r.requested
}

// latest returns the numbers of the newest call, and of the newest one that was served.
func (r *refreshes) latest() (requested, served uint64) {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.requested, r.served
}

// serve ends the wait of the calls up to a number.
func (r *refreshes) serve(number uint64) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if number > r.served {
		r.served = number
		r.progress.Send()
	}
}

// await reports whether a call was served before ctx has ended.
func (r *refreshes) await(ctx context.Context, number uint64) bool {
	for {
		progress := r.progress.Next() // before the state is read, so that no change is missed
		if _, served := r.latest(); served >= number {
			return true
		}
		select {
		case <-ctx.Done():
			return false
		case <-progress:
		}
	}
}
