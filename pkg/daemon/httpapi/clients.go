package httpapi

import (
	"net"
	"net/http"
	"sync"
	"sync/atomic"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/quota"
	"understudy.example/pkg/transport/access"
)

const (
	// maxRequests bounds the requests under way. Those for maps without a primary have a bound
	// of their own, so that they leave room for requests to other maps.
	maxRequests = 10_000
	// maxPerClient bounds the requests that one client address leaves waiting for the primary
	// of one map, so that others can wait, too.
	maxPerClient = maxRequests / 4
	// maxShare bounds the requests to all other maps that are under way for one client.
	maxShare = maxRequests / 2
)

// clients counts the requests under way.
type clients struct {
	requests atomic.Int64 // to maps that have a primary
	shares   quota.Limit
	left     func() // is leave

	mu      sync.Mutex // guards the fields below
	waiting map[waiter]int
	held    int // sum of waiting
}

// waiter is a client address whose requests wait for the primary of a map.
type waiter struct {
	host string
	id   protocol.MapID
}

// enter lets a request to a map in. closed tells that the map has no primary.
func (c *clients) enter(r *http.Request, id protocol.MapID, closed bool) (leave func(), err error) {
	if closed {
		return c.wait(r, id)
	}
	if c.requests.Add(1) > maxRequests {
		c.leave()
		return nil, overloaded("%d requests are under way", maxRequests)
	}
	if client := access.ClientOf(r.Context()); client != "" {
		if err := c.shares.Acquire(client); err != nil {
			c.leave()
			return nil, err
		}
		return func() { c.shares.Release(client); c.leave() }, nil
	}
	return c.left, nil
}

func (c *clients) leave() { c.requests.Add(-1) }

func (c *clients) wait(r *http.Request, id protocol.MapID) (leave func(), err error) {
	host, _, err := net.SplitHostPort(r.RemoteAddr)
	if err != nil {
		host = r.RemoteAddr
	}
	w := waiter{host, id}
	c.mu.Lock()
	defer c.mu.Unlock()
	switch {
	case c.held >= maxRequests:
		return nil, overloaded("the map has no primary now, and %d requests wait for one already", maxRequests)
	case c.waiting[w] >= maxPerClient:
		return nil, overloaded("the map has no primary now, and %d requests of %s wait for one already", maxPerClient, host)
	case c.waiting == nil:
		c.waiting = map[waiter]int{}
	}
	c.waiting[w]++
	c.held++
	return func() {
		c.mu.Lock()
		defer c.mu.Unlock()
		c.held--
		if c.waiting[w]--; c.waiting[w] == 0 {
			delete(c.waiting, w)
		}
	}, nil
}

func overloaded(format string, args ...any) error {
	return problem.RetryLater(problem.Overloaded, format, args...)
}
