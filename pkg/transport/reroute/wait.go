package reroute

import (
	"container/list"
	"context"
	"errors"
	"math/rand/v2"
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/sys/wake"
)

// waiters are the requests that wait for a primary, in the order in which they came.
type waiters struct {
	queue list.List // of chan struct{}
}

func (w *waiters) len() int { return w.queue.Len() }

// release lets all go, the first first.
func (w *waiters) release() {
	for e := w.queue.Front(); e != nil; e = e.Next() {
		close(e.Value.(chan struct{}))
	}
	w.queue.Init()
}

// pauses is how long a request waits before its n-th attempt on a route that is open; the
// last one is repeated. The first two are at once: a broken connection says nothing about
// the next.
var pauses = []time.Duration{0, 0, 5, 10, 20, 40, 50}

// overloadPause is how long a request waits, on average, before it is sent again to a primary
// that was overloaded, or on another connection than the one on which it was stuck.
const overloadPause = 250 * time.Millisecond

// pause returns how long to wait before an attempt, which counts from 0. After an overload it is
// random: requests that were held together would otherwise come together again. Those that were stuck
// together would make large packets, which may be what the network loses.
func (x *request) pause(attempt int) time.Duration {
	if x.stuck || x.last != nil && x.last.Code == problem.Overloaded {
		return overloadPause/2 + rand.N(overloadPause)
	}
	return pauses[min(attempt, len(pauses)-1)] * time.Millisecond
}

// await returns the route after the pause, as soon as there is one.
func (c *Client) await(ctx context.Context, pause time.Duration) (*route, error) {
	if err := wake.Sleep(ctx, pause); err != nil {
		return nil, err
	}
	for {
		if r := c.route.Load(); r != nil {
			return r, nil
		}
		if err := c.join(ctx); err != nil {
			return nil, err
		}
	}
}

// join waits in the queue until the next opening.
func (c *Client) join(ctx context.Context) error {
	turn := make(chan struct{})
	c.mu.Lock()
	refused := c.View().Refused // with mu held: whoever waits is released after a newer view is there
	switch {
	case c.route.Load() != nil:
		c.mu.Unlock()
		return nil
	case c.stopped != nil:
		defer c.mu.Unlock()
		return c.stopped
	case refused != "":
		c.mu.Unlock()
		return errors.New(refused)
	case c.waiting.len() >= maxHeld:
		c.mu.Unlock()
		return problem.RetryLater(problem.Overloaded, "%d requests wait for a primary", maxHeld)
	}
	place := c.waiting.queue.PushBack(turn)
	c.mu.Unlock()
	select {
	case <-turn:
		return nil
	case <-ctx.Done():
		c.mu.Lock()
		select {
		case <-turn: // released meanwhile: the place is gone
		default:
			c.waiting.queue.Remove(place)
		}
		c.mu.Unlock()
		return ctx.Err()
	}
}
