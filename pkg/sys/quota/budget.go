package quota

import (
	"context"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"understudy.example/pkg/problem"
)

// SmallRequest is the size up to which a request counts as small, in bytes. A page of a long answer is
// larger: otherwise many slow readers could use up the part of a budget that is reserved for small requests.
const SmallRequest = 32 << 10

// DefaultBudget is the budget of a process, in bytes.
const DefaultBudget = 192 << 20

// AcquireTimeout bounds the wait for memory.
const AcquireTimeout = 10 * time.Second

// Budget bounds the memory that the requests of a process hold together, in bytes: bodies that are
// arriving, requests that wait, and answers that are read in advance. It only counts, and allocates
// nothing. Each request counts its part in a [Memory].
//
// A plain semaphore would let a few large requests block all the small ones, and one client all the
// others. So there are three bounds:
//
//   - A small request may fill the whole budget.
//   - A large request may fill it to three quarters.
//   - The large requests of one client hold at most half of it. That is the client's share.
//
// A request becomes large when it grows beyond [SmallRequest]. From then on, all of its bytes count
// towards the share. Most requests stay small. They acquire memory without the mutex, which is why
// used is atomic.
//
// The methods may be called concurrently. A nil Budget has no bound.
type Budget struct {
	total    int64
	clientOf func(context.Context) string
	used     atomic.Int64

	mu      sync.Mutex       // guards the fields below
	shares  map[string]int64 // the bytes that the large requests of each client hold
	waiting []*oldWaiter     // oldest first
}

// oldClaim is memory that a request wants, holds or releases.
type oldClaim struct {
	bytes int64
	// large is what counts towards the client's share. It exceeds bytes when a request becomes large,
	// because the earlier bytes count too.
	large  int64
	client string
}

// oldWaiter is a request that waits for memory.
type oldWaiter struct {
	oldClaim
	granted chan struct{} // closed when it has the memory
}

// NewBudget returns a budget of total bytes. clientOf returns the client of a request from its context.
// If it is nil, all requests are of the client "", which has no share.
func NewBudget(total int64, clientOf func(context.Context) string) *Budget {
	return &Budget{total: total, clientOf: clientOf, shares: map[string]int64{}}
}

// Used returns how many bytes all requests hold.
func (b *Budget) Used() int64 { return b.used.Load() }

// Memory returns the memory of a new request, which holds nothing yet.
func (b *Budget) Memory() Memory { return Memory{budget: b} }

// maxFor returns how many bytes the large requests of a client can hold together.
func (b *Budget) maxFor(client string) int64 {
	if client != "" {
		return b.total / 2
	}
	return b.total - b.total/4
}

// exceedsShare returns true if a oldClaim does not fit into its client's share. mu is held.
func (b *Budget) exceedsShare(c oldClaim) bool {
	return c.client != "" && b.shares[c.client]+c.large > b.maxFor(c.client)
}

// tryAcquire grants a oldClaim if there is room for it now. mu is held if the oldClaim is large.
func (b *Budget) tryAcquire(c oldClaim) bool {
	limit := b.total
	if c.large > 0 {
		limit -= b.total / 4
		if b.exceedsShare(c) {
			return false
		}
	}
	for {
		used := b.used.Load()
		if used+c.bytes > limit {
			return false
		}
		if b.used.CompareAndSwap(used, used+c.bytes) {
			break
		}
	}
	if c.large > 0 && c.client != "" {
		b.shares[c.client] += c.large
	}
	return true
}

// acquire waits until a oldClaim is granted or ctx ends, for at most [AcquireTimeout].
func (b *Budget) acquire(ctx context.Context, c oldClaim) error {
	ctx, cancel := context.WithTimeout(ctx, AcquireTimeout)
	defer cancel()
	w := &oldWaiter{c, make(chan struct{})}
	b.mu.Lock()
	b.waiting = append(b.waiting, w)
	b.grant() // memory may have been released before w was in the list
	b.mu.Unlock()
	select {
	case <-w.granted:
		return nil
	case <-ctx.Done():
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	i := slices.Index(b.waiting, w)
	if i < 0 {
		return nil // the oldClaim has just been granted
	}
	b.waiting = slices.Delete(b.waiting, i, i+1)
	b.grant() // there may be room for the waiters behind w
	if b.exceedsShare(c) {
		return problem.RetryLater(problem.Overloaded,
			"the requests of %s take %d bytes of memory, and one client can have %d: there is no room for %d more",
			c.client, b.shares[c.client], b.maxFor(c.client), c.bytes)
	}
	return problem.RetryLater(problem.Overloaded,
		"the requests under way take %d bytes of memory, and there is no room for %d more", b.used.Load(), c.bytes)
}

// grant gives memory to the waiters, oldest first. After the first that does not fit, only small ones
// get any, so that later waiters cannot starve it. A oldWaiter that exceeds its client's share blocks no
// others. mu is held.
func (b *Budget) grant() {
	full := false
	b.waiting = slices.DeleteFunc(b.waiting, func(w *oldWaiter) bool {
		switch {
		case full && w.large > 0:
			return false
		case b.tryAcquire(w.oldClaim):
			close(w.granted)
			return true
		}
		full = full || !b.exceedsShare(w.oldClaim)
		return false
	})
}

func (b *Budget) release(c oldClaim) {
	b.used.Add(-c.bytes)
	b.mu.Lock()
	defer b.mu.Unlock()
	if c.client != "" && c.large > 0 {
		b.shares[c.client] -= c.large
		if b.shares[c.client] == 0 {
			delete(b.shares, c.client)
		}
	}
	b.grant()
}

// Memory is the part of a [Budget] that one request holds. The zero value has no budget, and so no
// bound. The methods must not be called concurrently. Their context is that of the request.
type Memory struct {
	budget *Budget
	held   oldClaim
}

// Size returns how many bytes the request holds.
func (m *Memory) Size() int64 { return m.held.bytes }

// TryAcquire acquires n more bytes if there is room for them now.
func (m *Memory) TryAcquire(ctx context.Context, n int64) bool {
	if m.budget == nil || n <= 0 {
		return true
	}
	c := m.claim(ctx, n)
	if c.large > 0 {
		m.budget.mu.Lock()
		defer m.budget.mu.Unlock()
	}
	if !m.budget.tryAcquire(c) {
		return false
	}
	m.add(c)
	return true
}

// Acquire acquires n more bytes. It waits for room until ctx ends, for at most [AcquireTimeout]. It does
// not wait if the request can never fit. The error is a [problem.Error].
func (m *Memory) Acquire(ctx context.Context, n int64) error {
	if m.TryAcquire(ctx, n) {
		return nil
	}
	c := m.claim(ctx, n)
	if limit := m.budget.maxFor(c.client); m.held.bytes+n > limit {
		return problem.Errorf(problem.TooLarge,
			"the request needs %d bytes of memory at once, and can have %d: ask for less at a time", m.held.bytes+n, limit)
	}
	if err := m.budget.acquire(ctx, c); err != nil {
		return err
	}
	m.add(c)
	return nil
}

// ForceAcquire acquires n more bytes even if there is no room for them. It is for a copy of data whose
// original is counted already, and is about to be released.
func (m *Memory) ForceAcquire(ctx context.Context, n int64) {
	if m.budget == nil || n <= 0 {
		return
	}
	c := m.claim(ctx, n)
	m.budget.mu.Lock()
	defer m.budget.mu.Unlock()
	m.budget.used.Add(c.bytes)
	if c.large > 0 && c.client != "" {
		m.budget.shares[c.client] += c.large
	}
	m.add(c)
}

// ShrinkTo releases all but n bytes. If the rest is small, it no longer counts towards the client's share.
func (m *Memory) ShrinkTo(n int64) {
	c := m.held
	c.bytes -= n
	if m.budget == nil || c.bytes <= 0 {
		return
	}
	if c.large > 0 && n > SmallRequest {
		c.large -= n
	}
	m.held.bytes -= c.bytes
	m.held.large -= c.large
	m.budget.release(c)
}

// Release releases all bytes. The Memory can be used again.
func (m *Memory) Release() { m.ShrinkTo(0) }

// oldClaim returns the oldClaim for n more bytes. The client is looked up only when the request becomes large.
func (m *Memory) claim(ctx context.Context, n int64) oldClaim {
	c := oldClaim{bytes: n, client: m.held.client}
	if size := m.held.bytes + n; size > SmallRequest {
		c.large = size - m.held.large
		if m.held.large == 0 && m.budget.clientOf != nil {
			c.client = m.budget.clientOf(ctx)
		}
	}
	return c
}

// add records a oldClaim that was granted.
func (m *Memory) add(c oldClaim) {
	m.held.bytes += c.bytes
	m.held.large += c.large
	m.held.client = c.client
}
