package web

import (
	"context"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"understudy.example/pkg/problem"
)

// SmallRequest is the size up to which a request may take all that is left, in bytes. A page of a long answer
// has more: many readers that are slow would otherwise leave nothing to others.
const SmallRequest = 32 << 10

// DefaultBudget is the budget of a process, in bytes.
const DefaultBudget = 192 << 20

// BudgetWait bounds the wait for memory.
const BudgetWait = 10 * time.Second

// Budget bounds the memory that the requests of a process take together, in bytes: bodies that are
// arriving, requests that wait, and answers that are read in advance. Most requests are small. A part
// of the budget is left to them, so that large ones cannot keep them out. The large ones of one client
// take at most half of the budget.
//
// Its methods may be called concurrently. A nil Budget has no bound.
type Budget struct {
	total  int64
	client func(context.Context) string // whose share a request takes; "": nobody's
	used   atomic.Int64

	mu      sync.Mutex       // guards what follows
	shares  map[string]int64 // what the large requests of each client have taken
	waiting []*waiter        // in the order in which they came
}

// claim is memory that a request wants.
type claim struct {
	bytes  int64
	large  int64 // how many of its bytes count as those of a large request
	client string
}

// waiter is a request that waits for memory.
type waiter struct {
	claim
	taken chan struct{} // closed when it has it
}

// NewBudget returns a budget of so many bytes. client returns the client of a request from its context,
// "" for one that has no share; nil: no client has one.
func NewBudget(total int64, client func(context.Context) string) *Budget {
	return &Budget{total: total, client: client, shares: map[string]int64{}}
}

// Used returns how many bytes are taken.
func (b *Budget) Used() int64 { return b.used.Load() }

// most returns what the requests of one client can have together, or one request alone.
func (b *Budget) most(client string) int64 {
	if client != "" {
		return b.total / 2
	}
	return b.total - b.total/4
}

// try takes memory if there is room for it now. mu is held if a part of it is large.
func (b *Budget) try(c claim) bool {
	limit := b.total
	if c.large > 0 {
		limit -= b.total / 4
		if c.client != "" && b.shares[c.client]+c.large > b.most(c.client) {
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

// take waits for memory until ctx ends, for at most [BudgetWait].
func (b *Budget) take(ctx context.Context, c claim) error {
	ctx, cancel := context.WithTimeout(ctx, BudgetWait)
	defer cancel()
	w := &waiter{c, make(chan struct{})}
	b.mu.Lock()
	b.waiting = append(b.waiting, w)
	b.serve() // something may have been given back before it was in the list
	b.mu.Unlock()
	select {
	case <-w.taken:
		return nil
	case <-ctx.Done():
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	i := slices.Index(b.waiting, w)
	if i < 0 {
		return nil // it has just been served
	}
	b.waiting = slices.Delete(b.waiting, i, i+1)
	b.serve() // there may be room for those behind it
	err := problem.RetryLater(problem.Overloaded, "the requests under way take %d bytes of memory, and there is no room for %d more", b.used.Load(), c.bytes)
	if own := b.shares[c.client]; c.client != "" && own+c.large > b.most(c.client) {
		err = problem.RetryLater(problem.Overloaded, "the requests of %s take %d bytes of memory, and one client can have %d: there is no room for %d more", c.client, own, b.most(c.client), c.bytes)
	}
	return err
}

// serve gives memory to those who wait for it. After the first for which there is no room, only small
// requests are served. Who waits for its own share keeps nobody else waiting. mu is held.
func (b *Budget) serve() {
	full := false
	b.waiting = slices.DeleteFunc(b.waiting, func(w *waiter) bool {
		switch {
		case full && w.large > 0:
			return false
		case b.try(w.claim):
			close(w.taken)
			return true
		}
		full = full || w.client == "" || b.shares[w.client]+w.large <= b.most(w.client)
		return false
	})
}

func (b *Budget) give(c claim) {
	b.used.Add(-c.bytes)
	b.mu.Lock()
	defer b.mu.Unlock()
	if c.client != "" && c.large > 0 {
		if b.shares[c.client] -= c.large; b.shares[c.client] == 0 {
			delete(b.shares, c.client)
		}
	}
	b.serve()
}

// Memory is what a request has taken from a budget. Its zero value has none, and so no bound. Its
// methods must not be called at the same time.
type Memory struct {
	budget *Budget
	taken  claim
}

// Memory returns the memory of a request, which has taken nothing yet.
func (b *Budget) Memory() Memory { return Memory{budget: b} }

// Taken returns how many bytes the request has.
func (m *Memory) Taken() int64 { return m.taken.bytes }

// Try takes n more bytes if there is room for them now. ctx is that of the request.
func (m *Memory) Try(ctx context.Context, n int64) bool {
	if m.budget == nil || n <= 0 {
		return true
	}
	c := m.claim(ctx, n)
	if c.large > 0 {
		m.budget.mu.Lock()
		defer m.budget.mu.Unlock()
	}
	return m.budget.try(c) && m.add(c)
}

// Take takes n more bytes. It waits for room until ctx ends, which is that of the request, and for at
// most [BudgetWait]. The error is a [problem.Error].
func (m *Memory) Take(ctx context.Context, n int64) error {
	if m.Try(ctx, n) {
		return nil
	}
	c := m.claim(ctx, n)
	if most := m.budget.most(c.client); m.taken.bytes+n > most {
		return problem.Errorf(problem.TooLarge, "the request needs %d bytes of memory at once, and can have %d: ask for less at a time", m.taken.bytes+n, most)
	}
	if err := m.budget.take(ctx, c); err != nil {
		return err
	}
	m.add(c)
	return nil
}

// Add takes n more bytes, also if there is no room for them: the caller has taken them before, for another
// copy that will be gone.
func (m *Memory) Add(ctx context.Context, n int64) {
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

// claim returns what the request wants if it needs n more bytes. All that a large request has counts.
func (m *Memory) claim(ctx context.Context, n int64) claim {
	c := claim{bytes: n, client: m.taken.client}
	if all := m.taken.bytes + n; all > SmallRequest {
		c.large = all - m.taken.large
		if m.taken.large == 0 && m.budget.client != nil {
			c.client = m.budget.client(ctx)
		}
	}
	return c
}

func (m *Memory) add(c claim) bool {
	m.taken.bytes += c.bytes
	m.taken.large += c.large
	m.taken.client = c.client
	return true
}

// Keep gives back all but n bytes.
func (m *Memory) Keep(n int64) {
	c := m.taken
	if c.bytes -= n; m.budget == nil || c.bytes <= 0 {
		return
	}
	if c.large > 0 && n > SmallRequest {
		c.large -= n
	}
	m.taken.bytes -= c.bytes
	m.taken.large -= c.large
	m.budget.give(c)
}

// GiveBack gives everything back.
func (m *Memory) GiveBack() { m.Keep(0) }
