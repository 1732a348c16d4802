package integration

import (
	"context"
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

// ledger records the outcome of every write in a test. Each write uses a unique key, so the final state shows whether
// it was applied.
type ledger struct {
	t        *testing.T
	mu       sync.Mutex
	done     map[string]string       // acknowledged
	rejected map[string]problem.Code // reported as definitely not applied
	unknown  map[string]string
	tried    int
	// shared is the history of the keys with multiple writers, whose final values say nothing about individual writes.
	shared *history.History
}

func newLedger(t *testing.T) *ledger {
	return &ledger{t: t, done: map[string]string{}, rejected: map[string]problem.Code{}, unknown: map[string]string{}, shared: history.New(nil)}
}

// note records the outcome of a write.
func (l *ledger) note(key, value string, a response) problem.Code {
	l.mu.Lock()
	defer l.mu.Unlock()
	code := a.code()
	l.tried++
	if a.err == nil && a.status < http.StatusMultipleChoices {
		l.done[key] = value
	} else if code == problem.OutcomeUnknown || code == noResponse {
		l.unknown[key] = value
	} else {
		l.rejected[key] = code
	}
	return code
}

// forgetRejection clears the rejection of a key that was later written successfully.
func (l *ledger) forgetRejection(key string) {
	l.mu.Lock()
	defer l.mu.Unlock()
	delete(l.rejected, key)
}

// check verifies a final state against the ledger.
func (l *ledger) check(state map[string]string) {
	l.t.Helper()
	l.mu.Lock()
	defer l.mu.Unlock()
	var lost []string
	for key, value := range l.done {
		if state[key] != value {
			lost = append(lost, key)
		}
	}
	slices.Sort(lost)
	require.Empty(l.t, lost, "%d of %d acknowledged writes are lost", len(lost), len(l.done))
	for key, code := range l.rejected {
		require.NotContains(l.t, state, key, "a write rejected with %s was applied", code)
	}
	for key, value := range state {
		if isUntracked(key) || l.done[key] == value || l.unknown[key] == value {
			continue
		}
		require.Fail(l.t, "the state contains a value that was never written", "%s=%s", key, value)
	}
	l.checkShared(state)
}

// isUntracked reports whether key is checked by something other than the ledger.
func isUntracked(key string) bool {
	return slices.ContainsFunc([]string{sharedPrefix, strictPrefix, counterPrefix}, func(prefix string) bool { return strings.HasPrefix(key, prefix) })
}

// acknowledged returns the number of acknowledged writes.
func (l *ledger) acknowledged() int {
	l.mu.Lock()
	defer l.mu.Unlock()
	return len(l.done)
}

// total returns the number of attempted writes.
func (l *ledger) total() int {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.tried
}

// put writes a key through at and records the outcome.
func (c *cluster) put(at, key, value string) problem.Code {
	return c.ledger.note(key, value, c.http.put(at, key, value))
}

// mustPut writes a key through c.via and asserts success.
func (c *cluster) mustPut(key, value string) {
	c.t.Helper()
	require.Empty(c.t, c.put(c.via, key, value), key)
}

// load writes through a monitor and reads back from every process until it is stopped.
type load struct {
	cancel context.CancelFunc
	wait   sync.WaitGroup
}

// startLoad starts the writers. Each reads back its acknowledged writes from the monitor and the nodes in turn, and
// every successful read must reflect the write.
func (c *cluster) startLoad(name string, writers int) *load {
	ctx, cancel := context.WithCancel(context.Background())
	l := &load{cancel: cancel}
	via := c.via
	at := []string{via}
	for _, n := range c.names() {
		at = append(at, address(n))
	}
	for w := range writers {
		l.wait.Go(func() {
			for i := 0; ctx.Err() == nil; i++ {
				key := fmt.Sprintf("%s-%d-%d", name, w, i)
				if c.put(via, key, "v") == "" {
					c.readBack(at[(i+w)%len(at)], key)
				}
				c.accessSharedKey(via, at[(i+2*w)%len(at)], fmt.Sprintf("%s-%d-%d", name, w, i), i)
				time.Sleep(paced(c.pace))
			}
		})
	}
	c.t.Cleanup(l.stop) // avoid leaking goroutines if the test fails
	return l
}

// readBack checks that a read reflects an acknowledged write. A failed read is not an error.
func (c *cluster) readBack(at, key string) {
	a := c.http.sendWithin(2*time.Second, http.MethodGet, at+"/v1/kv/"+key, "")
	if a.err == nil && (a.status == http.StatusNotFound || (a.status == http.StatusOK && string(a.body) != "v")) {
		c.logs.note(at + " served a stale read: " + key)
		c.t.Errorf("a stale read at %s: %s is %d", at, key, a.status)
	}
}

func (l *load) stop() {
	l.cancel()
	l.wait.Wait()
}

// measurePause returns the longest interval without an acknowledged write while fn runs. It starts a write every 5 ms,
// without waiting for earlier ones.
func (c *cluster) measurePause(name string, fn func()) time.Duration {
	return c.measurePauseWithInterval(5*time.Millisecond, name, fn)
}

// measurePauseWithInterval is like measurePause with a custom write interval. A longer interval can only increase the
// result.
func (c *cluster) measurePauseWithInterval(interval time.Duration, name string, fn func()) time.Duration {
	var mu sync.Mutex
	last, longest := time.Now(), time.Duration(0)
	ctx, cancel := context.WithCancel(context.Background())
	var wait sync.WaitGroup
	defer wait.Wait()
	defer cancel()
	wait.Go(func() {
		for i := 0; ctx.Err() == nil; i++ {
			wait.Go(func() {
				if c.put(c.via, fmt.Sprintf("%s-%d", name, i), "v") == "" {
					mu.Lock()
					longest, last = max(longest, time.Since(last)), time.Now()
					mu.Unlock()
				}
			})
			time.Sleep(interval)
		}
	})
	fn()
	cancel()
	wait.Wait()
	return max(longest, time.Since(last))
}
