package quota

import (
	"sync"

	"understudy.example/pkg/problem"
)

// Limit bounds how many of something one client has at a time. Its owner bounds the sum. The methods
// may be called concurrently.
type Limit struct {
	Name      string // of what is counted, in the plural, for errors: "watches"
	PerClient int

	mu       sync.Mutex // guards byClient
	byClient map[string]int
}

// Acquire counts one more for a client, until [Limit.Release] is called. It never refuses the client "".
// The error is a [problem.Error].
func (l *Limit) Acquire(client string) error {
	if client == "" {
		return nil
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.byClient[client] >= l.PerClient {
		return problem.RetryLater(problem.Overloaded,
			"%s has %d %s: that is the most for one client", client, l.PerClient, l.Name)
	}
	if l.byClient == nil {
		l.byClient = map[string]int{}
	}
	l.byClient[client]++
	return nil
}

// Release undoes one successful [Limit.Acquire] of the client.
func (l *Limit) Release(client string) {
	if client == "" {
		return
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	l.byClient[client]--
	if l.byClient[client] == 0 {
		delete(l.byClient, client)
	}
}
