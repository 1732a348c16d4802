package quota

import (
	"errors"
	"sync"

	"understudy.example/pkg/problem"
)

// Limit bounds how many of something are in use at a time, in total and by each client. The methods may
// be called concurrently. The exported fields must not change after the first call.
type Limit struct {
	Name      string // of what is counted, in the plural, for errors: "watches"
	Total     int    // for all clients together; 0: no bound
	PerClient int    // for each client but ""

	mu       sync.Mutex // guards the fields below
	used     int
	byClient map[string]int // has no entry for "", or for a client that uses none
}

// Acquire counts one more for a client, until [Limit.Release] is called. It does not wait. At a bound it
// counts nothing, and returns an error that has the code [problem.Overloaded]. The total is checked first.
func (l *Limit) Acquire(client string) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.Total > 0 && l.used >= l.Total {
		return totalError{problem.RetryLater(problem.Overloaded,
			"there are %d %s: that is the most for all clients together", l.Total, l.Name)}
	}
	if client != "" {
		if l.byClient[client] >= l.PerClient {
			return problem.RetryLater(problem.Overloaded,
				"%s has %d %s: that is the most for one client", client, l.PerClient, l.Name)
		}
		if l.byClient == nil {
			l.byClient = map[string]int{}
		}
		l.byClient[client]++
	}
	l.used++
	return nil
}

// Release undoes one successful [Limit.Acquire] of the client.
func (l *Limit) Release(client string) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.used--
	if client == "" {
		return
	}
	l.byClient[client]--
	if l.byClient[client] == 0 {
		delete(l.byClient, client)
	}
}

// Used returns how many are in use by all clients together.
func (l *Limit) Used() int {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.used
}

// IsTotal returns true if [Limit.Acquire] has refused because of the total, and not because of one client.
func IsTotal(err error) bool {
	_, ok := errors.AsType[totalError](err)
	return ok
}

// totalError marks an error for [IsTotal].
type totalError struct{ error }

func (t totalError) Unwrap() error { return t.error }
