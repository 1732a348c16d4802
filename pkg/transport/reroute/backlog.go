package reroute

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
	element *list.Element
	size    int // see [request.size]
	asleep  bool
	woken   wake.Notifier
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
		r.waiter = &waiter{size: r.size(), woken: wake.NewNotifier()}
		b.join(access.UserOf(ctx), r.waiter, r.leaseReq != nil)
	}
	b.setAsleep(r.waiter, true)
	defer b.setAsleep(r.waiter, false)
	timer := time.NewTimer(delay)
	defer timer.Stop()
	select {
	case <-r.waiter.woken:
	case <-timer.C:
	case <-ctx.Done():
	}
}

// leaveBacklog removes a completed request from the backlog and wakes the next one.
func (r *request) leaveBacklog(ctx context.Context) {
	if b := &r.client.backlog; b.length.Load() > 0 {
		b.pass(access.UserOf(ctx), r.waiter, r.size())
		r.waiter, r.overQuota = nil, false
	}
}

func (b *backlog) join(user string, t *waiter, urgent bool) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.users == nil {
		b.users = map[string]*list.List{}
	}
	if b.users[user] == nil {
		b.users[user] = list.New()
	}
	if urgent {
		t.element = b.users[user].PushFront(t)
	} else {
		t.element = b.users[user].PushBack(t)
	}
	b.length.Add(1)
}

func (b *backlog) setAsleep(t *waiter, asleep bool) {
	b.mu.Lock()
	defer b.mu.Unlock()
	t.asleep = asleep
}

// pass removes ended, which may be nil, and wakes the first request that may fit in the size bytes released. Much
// larger requests are skipped, or every small request would cause them to be encoded and rejected again.
func (b *backlog) pass(user string, ended *waiter, size int) {
	b.mu.Lock()
	defer b.mu.Unlock()
	waiters := b.users[user]
	if waiters == nil {
		return
	}
	if ended != nil {
		waiters.Remove(ended.element)
		b.length.Add(-1)
	}
	if waiters.Len() == 0 {
		delete(b.users, user)
	}
	for e := waiters.Front(); e != nil; e = e.Next() {
		if t := e.Value.(*waiter); t.asleep && t.size <= 2*size {
			t.asleep = false
			t.woken.Notify()
			return
		}
	}
}
