package framework

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"sync"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/understudy"
)

// CounterPrefix is the prefix of the keys incremented through the library.
const CounterPrefix = "counter/"

// Counters increments keys, one goroutine per key, and tracks the values seen by a watch.
type Counters struct {
	c      *Cluster
	lib    *understudy.Client
	cancel context.CancelFunc
	wg     sync.WaitGroup
	ctx    context.Context

	mu         sync.Mutex // guards the fields below
	last       map[string]int
	seen       map[string]int
	errs       []error
	MaxLatency time.Duration // slowest call
}

// StartCounters starts n counters and a watch on them.
func (c Clients) StartCounters(lib *understudy.Client, n int) *Counters {
	k := &Counters{c: c.Cluster, lib: lib, last: map[string]int{}, seen: map[string]int{}}
	k.ctx, k.cancel = context.WithCancel(context.Background())
	k.wg.Go(k.watch)
	for i := range n {
		k.wg.Go(func() { k.increment(fmt.Sprint(CounterPrefix, i)) })
	}
	return k
}

// increment counts using compare-and-swap, so a duplicated or lost write breaks the chain of revisions.
func (c *Counters) increment(key string) {
	at := understudy.Revision(0)
	for n := 1; c.ctx.Err() == nil; n++ {
		condition := understudy.IfRevision(at)
		if at == 0 {
			condition = understudy.IfAbsent()
		}
		start := time.Now()
		written, err := c.lib.Put(context.Background(), key, []byte(strconv.Itoa(n)), condition)
		c.mu.Lock()
		if err != nil {
			c.errs = append(c.errs, fmt.Errorf("%s to %d: %w", key, n, err))
			c.mu.Unlock()
			return
		}
		at, c.last[key] = written, n
		c.MaxLatency = max(c.MaxLatency, time.Since(start))
		c.mu.Unlock()
		time.Sleep(ScaledInterval(c.c.T, 10*time.Millisecond))
	}
}

// watch checks that each counter increases in steps of one.
func (c *Counters) watch() {
	for event, err := range c.lib.Watch(c.ctx, CounterPrefix) {
		if err != nil {
			if !errors.Is(err, context.Canceled) {
				c.fail(err)
			}
			return
		}
		for _, change := range event.Changes {
			n, err := strconv.Atoi(string(change.Value))
			if err != nil {
				c.fail(err)
			}
			c.recordEvent(change.Key, n, event.Snapshot)
		}
	}
}

func (c *Counters) recordEvent(key string, n int, snapshot bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if before := c.seen[key]; n != before+1 && !snapshot {
		c.errs = append(c.errs, fmt.Errorf("the watch saw %s go from %d to %d", key, before, n))
	}
	c.seen[key] = n
}

func (c *Counters) fail(err error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.errs = append(c.errs, err)
}

// Stop stops the counters and checks them against the map.
func (c *Counters) Stop() {
	c.c.T.Helper()
	time.Sleep(time.Second) // let the watch catch up
	c.cancel()
	c.wg.Wait()
	c.c.T.Logf("slowest call took %s", c.MaxLatency)
	require.Empty(c.c.T, c.errs)
	state, err := c.lib.State(context.Background())
	require.NoError(c.c.T, err)
	for key, n := range c.last {
		require.Equal(c.c.T, strconv.Itoa(n), state[key])
		require.GreaterOrEqual(c.c.T, c.seen[key], n-1, "only the last write may be missing from the watch")
		require.Greater(c.c.T, n, 100)
	}
}
