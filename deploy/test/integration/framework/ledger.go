package framework

import (
	"fmt"
	"net/http"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/testkit/history"
)

// Ledger records the outcome of every write in a test. Each write uses a unique key, so the final state shows whether
// it was applied.
type Ledger struct {
	t        *testing.T
	Mu       sync.Mutex
	Acked    map[string]string       // acknowledged
	Rejected map[string]problem.Code // reported as definitely not applied
	unknown  map[string]string
	attempts int
	// Shared is the history of the keys with multiple writers, whose final values say nothing about individual writes.
	Shared *history.History
}

func newLedger(t *testing.T) *Ledger {
	return &Ledger{t: t, Acked: map[string]string{}, Rejected: map[string]problem.Code{}, unknown: map[string]string{}, Shared: history.New(nil)}
}

// Record records the outcome of a write.
func (l *Ledger) Record(key, value string, resp Response) problem.Code {
	l.Mu.Lock()
	defer l.Mu.Unlock()
	code := resp.Code()
	l.attempts++
	if resp.Err == nil && resp.Status < http.StatusMultipleChoices {
		l.Acked[key] = value
	} else if code == problem.OutcomeUnknown || code == NoResponse {
		l.unknown[key] = value
	} else {
		l.Rejected[key] = code
	}
	return code
}

// check verifies a final state against the ledger.
func (l *Ledger) check(state map[string]string) {
	l.t.Helper()
	l.Mu.Lock()
	defer l.Mu.Unlock()
	var lost []string
	for key, value := range l.Acked {
		if state[key] != value {
			lost = append(lost, key)
		}
	}
	slices.Sort(lost)
	require.Empty(l.t, lost, "%d of %d acknowledged writes are lost", len(lost), len(l.Acked))
	for key, code := range l.Rejected {
		require.NotContains(l.t, state, key, "a write rejected with %s was applied", code)
	}
	for key, value := range state {
		if isUntracked(key) || l.Acked[key] == value || l.unknown[key] == value {
			continue
		}
		require.Fail(l.t, "the state contains a value that was never written", "%s=%s", key, value)
	}
	l.checkShared(state)
}

// isUntracked reports whether key is checked by something other than the ledger.
func isUntracked(key string) bool {
	prefixes := []string{SharedPrefix, StrictPrefix, CounterPrefix, DeadlinePrefix}
	return slices.ContainsFunc(prefixes, func(prefix string) bool { return strings.HasPrefix(key, prefix) })
}

// Acknowledged returns the number of acknowledged writes.
func (l *Ledger) Acknowledged() int {
	l.Mu.Lock()
	defer l.Mu.Unlock()
	return len(l.Acked)
}

// Total returns the number of attempted writes.
func (l *Ledger) Total() int {
	l.Mu.Lock()
	defer l.Mu.Unlock()
	return l.attempts
}

// Shared keys are read and written by all load writers, with a unique value for each write.
const (
	SharedPrefix = "shared-"
	sharedKeys   = 3
	// SharedKeyTimeout is the timeout for an operation on a shared key, after which its outcome is unknown.
	SharedKeyTimeout = 2 * time.Second
)

// accessSharedKey writes a shared key through via or reads one from readAddr, depending on step.
func (c *Cluster) accessSharedKey(via, readAddr, value string, step int) {
	c.accessSharedKeyWithin(SharedKeyTimeout, via, readAddr, value, step)
}

// accessSharedKeyWithin is like accessSharedKey, but takes a timeout and returns the response.
func (c *Cluster) accessSharedKeyWithin(timeout time.Duration, via, readAddr, value string, step int) Response {
	key := fmt.Sprint(SharedPrefix, step%sharedKeys)
	if step%2 == 0 {
		call := c.Ledger.Shared.Begin(history.Operation{Kind: history.Write, Key: key, Value: value})
		resp := c.HTTP.SendWithin(timeout, http.MethodPut, via+"/v1/kv/"+key, value)
		if code := resp.Code(); code == "" {
			call.Done()
		} else if code != problem.OutcomeUnknown && code != NoResponse {
			call.NotApplied()
		}
		return resp
	}
	call := c.Ledger.Shared.Begin(history.Operation{Kind: history.Read, Key: key})
	resp := c.HTTP.SendWithin(timeout, http.MethodGet, readAddr+"/v1/kv/"+key, "")
	switch {
	case resp.Err != nil:
	case resp.Status == http.StatusOK:
		call.Returned(string(resp.Body))
	case resp.Status == http.StatusNotFound:
		call.Returned("")
	}
	return resp
}

// checkShared checks that the history of the shared keys, followed by a read of state, is linearizable.
func (l *Ledger) checkShared(state map[string]string) {
	l.t.Helper()
	for _, key := range l.Shared.Keys() {
		l.Shared.Begin(history.Operation{Kind: history.Read, Key: key}).Returned(state[key])
	}
	require.Empty(l.t, l.Shared.Check(0).Violations)
}
