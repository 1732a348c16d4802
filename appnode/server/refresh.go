package server

import (
	"context"
	"sync"
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/sys/wake"
)

// refreshTimeout bounds [refresher.refresh]. It is below the one second that a client allows per address.
const refreshTimeout = 500 * time.Millisecond

// refresher lets requests wait for a current assignment. It assigns sequence numbers to the calls, and a heartbeat
// satisfies those that started before it was sent. It is safe for concurrent use.
type refresher struct {
	env
	registry *registryCache
	monitors *monitorList

	progress wake.Signal // signaled when served increases

	mu                sync.Mutex // guards the fields below
	requested, served uint64
}

// refresh returns nil once the cached assignment is at least as recent as the registry was at the time of the
// call.
//
// A node must refresh before reporting that a map does not exist, because the map may have been created moments ago or
// during a partition. It sends a heartbeat and waits for the monitor leader's response. Concurrent calls share one
// heartbeat.
func (r *refresher) refresh(ctx context.Context) error {
	if r.monitors.responsive.Load() > 0 {
		ctx, cancel := context.WithTimeout(ctx, r.registry.settings().ProbeTimeout(refreshTimeout))
		defer cancel()
		seq := r.request()
		r.monitors.heartbeatNow()
		if r.await(ctx, seq) {
			return nil
		}
	}
	return problem.RetryLater(problem.NoLeader,
		"map is not known to %s, which cannot reach the monitor leader to check whether it exists", r.opts.Name)
}

// request returns the sequence number for a new call.
func (r *refresher) request() uint64 {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.requested++
	return r.requested
}

// latest returns the highest requested and served sequence numbers.
func (r *refresher) latest() (requested, served uint64) {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.requested, r.served
}

// serve unblocks all calls up to and including seq.
func (r *refresher) serve(seq uint64) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if seq > r.served {
		r.served = seq
		r.progress.Broadcast()
	}
}

// await reports whether call seq is served before ctx is done.
func (r *refresher) await(ctx context.Context, seq uint64) bool {
	for {
		progress := r.progress.Next() // subscribe before reading the state, so that no change is missed
		if _, served := r.latest(); served >= seq {
			return true
		}
		select {
		case <-ctx.Done():
			return false
		case <-progress:
		}
	}
}
