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
	acked    map[string]string       // acknowledged
	rejected map[string]problem.Code // reported as definitely not applied
	unknown  map[string]string
	attempts int
	// shared is the history of the keys with multiple writers, whose final values say nothing about individual writes.
	shared *history.History
}

func newLedger(t *testing.T) *ledger {
	return &ledger{t: t, acked: map[string]string{}, rejected: map[string]problem.Code{}, unknown: map[string]string{}, shared: history.New(nil)}
}

// record records the outcome of a write.
func (l *ledger) record(key, value string, resp response) problem.Code {
	l.mu.Lock()
	defer l.mu.Unlock()
	code := resp.code()
	l.attempts++
	if resp.err == nil && resp.status < http.StatusMultipleChoices {
		l.acked[key] = value
	} else if code == problem.OutcomeUnknown || code == noResponse {
		l.unknown[key] = value
	} else {
		l.rejected[key] = code
	}
	return code
}

// check verifies a final state against the ledger.
func (l *ledger) check(state map[string]string) {
	l.t.Helper()
	l.mu.Lock()
	defer l.mu.Unlock()
	var lost []string
	for key, value := range l.acked {
		if state[key] != value {
			lost = append(lost, key)
		}
	}
	slices.Sort(lost)
	require.Empty(l.t, lost, "%d of %d acknowledged writes are lost", len(lost), len(l.acked))
	for key, code := range l.rejected {
		require.NotContains(l.t, state, key, "a write rejected with %s was applied", code)
	}
	for key, value := range state {
		if isUntracked(key) || l.acked[key] == value || l.unknown[key] == value {
			continue
		}
		require.Fail(l.t, "the state contains a value that was never written", "%s=%s", key, value)
	}
	l.checkShared(state)
}

// isUntracked reports whether key is checked by something other than the ledger.
func isUntracked(key string) bool {
	prefixes := []string{sharedPrefix, strictPrefix, counterPrefix, deadlinePrefix}
	return slices.ContainsFunc(prefixes, func(prefix string) bool { return strings.HasPrefix(key, prefix) })
}

// acknowledged returns the number of acknowledged writes.
func (l *ledger) acknowledged() int {
	l.mu.Lock()
	defer l.mu.Unlock()
	return len(l.acked)
}

// total returns the number of attempted writes.
func (l *ledger) total() int {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.attempts
}

// put writes a key through addr and records the outcome.
func (c *cluster) put(addr, key, value string) problem.Code {
	return c.ledger.record(key, value, c.http.put(addr, key, value))
}

// mustPut writes a key through c.loadTarget and asserts success.
func (c *cluster) mustPut(key, value string) {
	c.t.Helper()
	require.Empty(c.t, c.put(c.loadTarget, key, value), key)
}

// load writes through a monitor and reads back from every process until it is stopped.
type load struct {
	cancel context.CancelFunc
	wg     sync.WaitGroup
}

// startLoad starts the writers. Each reads back its acknowledged writes from the monitor and the nodes in turn, and
// every successful read must reflect the write.
func (c *cluster) startLoad(name string, writers int) *load {
	ctx, cancel := context.WithCancel(context.Background())
	l := &load{cancel: cancel}
	via := c.loadTarget
	addrs := []string{via}
	for _, n := range c.nodeNames() {
		addrs = append(addrs, address(n))
	}
	for w := range writers {
		l.wg.Go(func() {
			for i := 0; ctx.Err() == nil; i++ {
				key := fmt.Sprintf("%s-%d-%d", name, w, i)
				if c.put(via, key, "v") == "" {
					c.readBack(addrs[(i+w)%len(addrs)], key)
				}
				c.accessSharedKey(via, addrs[(i+2*w)%len(addrs)], fmt.Sprintf("%s-%d-%d", name, w, i), i)
				time.Sleep(scaledInterval(c.loadInterval))
			}
		})
	}
	c.t.Cleanup(l.stop) // avoid leaking goroutines if the test fails
	return l
}

// readBack checks that a read reflects an acknowledged write. A failed read is not an error.
func (c *cluster) readBack(addr, key string) {
	resp := c.http.sendWithin(2*time.Second, http.MethodGet, addr+"/v1/kv/"+key, "")
	if resp.err == nil && (resp.status == http.StatusNotFound || (resp.status == http.StatusOK && string(resp.body) != "v")) {
		c.logs.logAction(addr + " served a stale read: " + key)
		c.t.Errorf("a stale read at %s: %s is %d", addr, key, resp.status)
	}
}

func (l *load) stop() {
	l.cancel()
	l.wg.Wait()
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
	var wg sync.WaitGroup
	defer wg.Wait()
	defer cancel()
	wg.Go(func() {
		for i := 0; ctx.Err() == nil; i++ {
			wg.Go(func() {
				if c.put(c.loadTarget, fmt.Sprintf("%s-%d", name, i), "v") == "" {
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
	wg.Wait()
	return max(longest, time.Since(last))
}
