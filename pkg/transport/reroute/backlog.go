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

// minSize is the size in bytes below which all requests count as equally large.
const minSize = 1 << 10

// backlog has the requests that found their caller's account full, for each user in the order of their first refusal.
//
// Such a request is sent again after a random delay. That alone is not enough for a program with more concurrent
// requests than its account allows. Each goroutine that gets an answer takes the room again at once, so a refused
// request could find the account full at every attempt, until its hold is over. So each request that ends also wakes
// the oldest sleeping request of the same user. The delay remains for room that other clients or processes give back.
//
// New requests do not wait behind the backlog: a small one usually has room while large ones have none. Requests about
// leases go to its front, because a lock is lost if its renewal is late.
type backlog struct {
	length atomic.Int64 // counts all turns, so that requests need no lock while there are none

	mu    sync.Mutex            // guards users, and asleep of each turn
	users map[string]*list.List // of *turn; has no empty list
}

// waiter is the place of a request in the backlog, from its first refusal to its end.
type waiter struct {
	element *list.Element
	size    int // see [request.size]
	asleep  bool
	woken   wake.Notifier
}

// size returns about how much room the request takes.
func (r *request) size() int {
	if r.txn == nil {
		return minSize
	}
	return max(minSize, r.txn.Size())
}

// waitInBacklog sleeps for delay, or until another request passes its turn to this one, or until ctx ends.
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

// leaveBacklog takes a request that ends out of the backlog, and wakes the next one.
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

// pass removes ended, which may be nil, and wakes the first request that may fit into the room of size bytes. A much
// larger one is not woken: each small request would make it be encoded and refused again.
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
