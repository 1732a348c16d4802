package routing

import (
	"context"
	"sync"
	"sync/atomic"
	"time"

	"understudy.example/pkg/kv"
)

// FullDiskWindow is how long a client retries the writes that a full disk rejects, in case a standby takes over.
const FullDiskWindow = 3 * time.Second

// fullDiskDelay separates those retries. A failover takes a few times as long, and each attempt sends the whole write.
const fullDiskDelay = 100 * time.Millisecond

// retryWindow is the [FullDiskWindow] that all writes of a client share. If each had its own and no standby had space,
// every write would hang before it failed, and would soon occupy all of an application's workers.
//
// A write starts another window only if one of over half its size has succeeded since the last. Smaller ones prove
// nothing, because they keep fitting into the journal's allocated segment long after the disk has filled.
//
// The zero value is ready to use. It is safe for concurrent use.
type retryWindow struct {
	isUsed atomic.Bool // a disk has been full; until then, writes skip the mutex

	mu           sync.Mutex // guards the fields below
	end          time.Time
	largestWrite int // bytes of the largest write that has succeeded since the window started
}

// onRejection returns the end of the window for a rejected write of that many bytes. It may have passed.
func (w *retryWindow) onRejection(bytes int) time.Time {
	w.mu.Lock()
	defer w.mu.Unlock()

	if w.end.IsZero() || w.largestWrite > bytes/2 {
		w.isUsed.Store(true)
		w.end = time.Now().Add(FullDiskWindow)
		w.largestWrite = 0
	}
	return w.end
}

// onSuccess records that the primary has stored t.
func (w *retryWindow) onSuccess(t *kv.Txn) {
	if !w.isUsed.Load() {
		return
	}

	bytes := t.Size()
	w.mu.Lock()
	defer w.mu.Unlock()
	w.largestWrite = max(w.largestWrite, bytes)
}

// joinFullDiskWindow records that a full disk has rejected r, and reports whether to try again.
//
// A read is rejected if it covers an expired key that cannot be deleted. It does not wait, because the proxy would queue
// other clients' reads behind it. Nor does a call, whose commands may write nothing once the proxy runs them.
func (r *request) joinFullDiskWindow(ctx context.Context) (retry bool) {
	switch {
	case r.txn != nil && r.txn.IsCall():
		return false
	case !r.fullDiskUntil.IsZero(): // A request keeps its first window.
	case r.isWrite:
		r.fullDiskUntil = r.client.fullDisk.onRejection(r.txn.Size())
	case r.leaseReq != nil:
		r.fullDiskUntil = r.client.fullDisk.onRejection(0)
	}

	// Stop ahead of the deadline, so that the caller gets this rejection rather than a timeout or an unknown outcome.
	remaining := r.client.RequestTimeout() - time.Since(r.start)
	if deadline, ok := ctx.Deadline(); ok {
		remaining = min(remaining, time.Until(deadline))
	}
	return remaining > overloadDelay && time.Now().Before(r.fullDiskUntil)
}
