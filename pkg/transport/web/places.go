package web

import (
	"sync"

	"understudy.example/pkg/problem"
)

// Places bounds what one client has under way of something that all clients share. So it cannot take
// all of it. Whoever owns the Places bounds the sum. The methods may be called at the same time.
type Places struct {
	What string // for example "watches"
	Most int    // for one client

	mu    sync.Mutex // guards taken
	taken map[string]int
}

// Enter takes a place for a client, until Leave is called. Requests without a client, "", always have
// one. The error is a [problem.Error].
func (p *Places) Enter(client string) error {
	if client == "" {
		return nil
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.taken[client] >= p.Most {
		return problem.RetryLater(problem.Overloaded, "%s has %d %s: that is the most for one client", client, p.Most, p.What)
	}
	if p.taken == nil {
		p.taken = map[string]int{}
	}
	p.taken[client]++
	return nil
}

// Leave gives a place back.
func (p *Places) Leave(client string) {
	if client == "" {
		return
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.taken[client]--; p.taken[client] == 0 {
		delete(p.taken, client)
	}
}
