package routing

import (
	"container/list"
	"context"
	"sync"
	"sync/atomic"
	"time"

	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/access"
)

// minSize is the minimum size in bytes attributed to a request.
const minSize = 1 << 10

// backlog queues the requests that exceeded their caller's quota, per user and in order of first rejection.
//
// Such requests are retried after a random delay, but that alone can starve them when a program has more concurrent
// requests than its quota allows. Each goroutine that gets a response immediately reclaims the capacity, so a rejected
// request could fail on every attempt until it times out. Each completing request therefore also wakes the oldest
// sleeping request of the same user. The delay still covers capacity released by other clients or processes.
//
// New requests bypass the backlog, because a small request usually fits when large ones do not. Lease requests join at
// the front, because a late renewal loses a lock.
type backlog struct {
	length atomic.Int64 // total waiters; avoids locking when there are none

	mu    sync.Mutex            // guards users and waiter.asleep
	users map[string]*list.List // of *waiter; lists are never empty
}

// waiter is a request's backlog entry, from its first rejection until it completes.
type waiter struct {
	element  *list.Element
	size     int // see [request.size]
	sleeping bool
	wakeC    wake.Notifier
}

// size estimates the request's quota usage in bytes.
func (r *request) size() int {
	if r.txn == nil {
		return minSize
	}
	return max(minSize, r.txn.Size())
}

// waitInBacklog blocks until delay elapses, another request wakes this one, or ctx is done.
func (r *request) waitInBacklog(ctx context.Context, delay time.Duration) {
	b := &r.client.backlog
	if r.waiter == nil {
		r.waiter = &waiter{size: r.size(), wakeC: wake.NewNotifier()}
		b.join(access.UserFromContext(ctx), r.waiter, r.leaseReq != nil)
	}
	b.setSleeping(r.waiter, true)
	defer b.setSleeping(r.waiter, false)

	select {
	case <-r.waiter.wakeC:
	case <-time.After(delay):
	case <-ctx.Done():
	}
}

// leaveBacklog removes a completed request from the backlog and wakes the next one.
func (r *request) leaveBacklog(ctx context.Context) {
	if b := &r.client.backlog; b.length.Load() > 0 {
		b.wakeNext(access.UserFromContext(ctx), r.waiter, r.size())
		r.waiter, r.overQuota = nil, false
	}
}

func (b *backlog) join(user string, w *waiter, urgent bool) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.users == nil {
		b.users = map[string]*list.List{}
	}
	if b.users[user] == nil {
		b.users[user] = list.New()
	}
	if urgent {
		w.element = b.users[user].PushFront(w)
	} else {
		w.element = b.users[user].PushBack(w)
	}
	b.length.Add(1)
}

func (b *backlog) setSleeping(w *waiter, sleeping bool) {
	b.mu.Lock()
	defer b.mu.Unlock()
	w.sleeping = sleeping
}

// wakeNext removes completed, which may be nil, and wakes the first request that may fit in the size bytes released. Much
// larger requests are skipped, or every small request would cause them to be encoded and rejected again.
func (b *backlog) wakeNext(user string, completed *waiter, size int) {
	b.mu.Lock()
	defer b.mu.Unlock()
	waiters := b.users[user]
	if waiters == nil {
		return
	}
	if completed != nil {
		waiters.Remove(completed.element)
		b.length.Add(-1)
	}
	if waiters.Len() == 0 {
		delete(b.users, user)
	}
	for e := waiters.Front(); e != nil; e = e.Next() {
		if w := e.Value.(*waiter); w.sleeping && w.size <= 2*size {
			w.sleeping = false
			w.wakeC.Notify()
			return
		}
	}
}
