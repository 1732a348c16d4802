package integration

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/understudy"
)

// libraryHost is the host of the application that uses the client library.
const libraryHost = "application"

// counterPrefix is the prefix of the keys incremented through the library.
const counterPrefix = "counter/"

// counters increments keys, one goroutine per key, and tracks the values seen by a watch.
type counters struct {
	c      *cluster
	lib    *understudy.Client
	cancel context.CancelFunc
	wg     sync.WaitGroup
	ctx    context.Context

	mu         sync.Mutex // guards the fields below
	last       map[string]int
	seen       map[string]int
	errs       []error
	maxLatency time.Duration // slowest call
}

// startCounters starts n counters and a watch on them.
func startCounters(c *cluster, lib *understudy.Client, n int) *counters {
	k := &counters{c: c, lib: lib, last: map[string]int{}, seen: map[string]int{}}
	k.ctx, k.cancel = context.WithCancel(context.Background())
	k.wg.Go(k.watch)
	for i := range n {
		k.wg.Go(func() { k.increment(fmt.Sprint(counterPrefix, i)) })
	}
	return k
}

// increment counts using compare-and-swap, so a duplicated or lost write breaks the chain of revisions.
func (c *counters) increment(key string) {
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
		c.maxLatency = max(c.maxLatency, time.Since(start))
		c.mu.Unlock()
		time.Sleep(scaledInterval(10 * time.Millisecond))
	}
}

// watch checks that each counter increases in steps of one.
func (c *counters) watch() {
	for event, err := range c.lib.Watch(c.ctx, counterPrefix) {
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

func (c *counters) recordEvent(key string, n int, snapshot bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if before := c.seen[key]; n != before+1 && !snapshot {
		c.errs = append(c.errs, fmt.Errorf("the watch saw %s go from %d to %d", key, before, n))
	}
	c.seen[key] = n
}

func (c *counters) fail(err error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.errs = append(c.errs, err)
}

// stop stops the counters and checks them against the map.
func (c *counters) stop() {
	c.c.t.Helper()
	time.Sleep(time.Second) // let the watch catch up
	c.cancel()
	c.wg.Wait()
	c.c.t.Logf("slowest call took %s", c.maxLatency)
	require.Empty(c.c.t, c.errs)
	state, err := c.lib.State(context.Background())
	require.NoError(c.c.t, err)
	for key, n := range c.last {
		require.Equal(c.c.t, strconv.Itoa(n), state[key])
		require.GreaterOrEqual(c.c.t, c.seen[key], n-1, "only the last write may be missing from the watch")
		require.Greater(c.c.t, n, 100)
	}
}

// A library client sees no errors during failovers, each write is applied exactly once, and its watch neither misses
// nor repeats events.
func TestLibrary_SurvivesFailovers(t *testing.T) {
	t.Parallel()
	withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
		c.setLANLatency()
		lib := c.library()
		defer lib.Close()
		k := startCounters(c, lib, 8)
		for _, inject := range []func(name string){c.crash, c.powerOff, c.crash} {
			time.Sleep(time.Second)
			primary, standby := c.roles()
			inject(primary)
			c.waitInSync(standby)
			time.Sleep(500 * time.Millisecond)
			c.start(primary)
			c.waitInSync(c.nodeNames()...)
		}
		k.stop()
		require.Less(t, k.maxLatency, 4*time.Second)
		require.EqualValues(t, 4, c.waitInSync(c.nodeNames()...).Epoch)
	})
}

// A monitor outage alone does not affect an application that can reach the nodes.
func TestLibrary_WorksWithoutMonitor(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
		lib := c.library()
		defer lib.Close()
		k := startCounters(c, lib, 2)
		time.Sleep(time.Second)
		c.crashFirstMonitor()
		time.Sleep(10 * time.Second)
		c.startFirstMonitor()
		time.Sleep(2 * time.Second)
		primary, standby := c.roles()
		c.crash(primary)
		c.waitInSync(standby)
		k.stop()
		require.Less(t, k.maxLatency, time.Second)
	})
}

// An application that cannot reach the nodes falls back to the monitor, and returns to the direct route once it can.
func TestLibrary_FallsBackToMonitor(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
		lib := c.library()
		defer lib.Close()
		k := startCounters(c, lib, 2)
		time.Sleep(time.Second)
		for _, name := range c.nodeNames() {
			c.net.CutBoth(libraryHost, name)
		}
		time.Sleep(10 * time.Second)
		primary, standby := c.roles()
		c.crash(primary)
		c.waitInSync(standby)
		time.Sleep(time.Second)
		c.net.HealAll()
		time.Sleep(5 * time.Second)
		k.stop()
		require.Less(t, k.maxLatency, 7*time.Second)
		require.Positive(t, c.logs.count("routing requests through another process"))
		require.Positive(t, c.logs.count("direct route to primary restored"))
	})
}

// A new client can discover the primary through any node, even with no monitor running.
func TestLibrary_DiscoversPrimaryThroughNode(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
		c.setLANLatency()
		c.mustPut("k", "1")
		for _, withoutMonitor := range []bool{false, true} {
			if withoutMonitor {
				c.crashFirstMonitor()
				time.Sleep(2 * time.Second)
			}
			for _, node := range c.nodeNames() {
				lib, err := understudy.Open(understudy.Options{
					Monitors: []string{address(node)}, Dial: c.net.Host(libraryHost).Dial, SecretFile: c.encryption(libraryHost).SecretFile,
				})
				require.NoError(t, err)
				e, err := lib.Get(t.Context(), "k")
				require.NoError(t, err, "%s, without the monitor: %v", node, withoutMonitor)
				require.Equal(t, "1", string(e.Value))
				_, err = lib.Map(t.Context(), "nope")
				require.Error(t, err)
				require.Equal(t, !withoutMonitor, errors.Is(err, understudy.ErrNoSuchMap), "only a monitor may deny that a map exists: %v", err)
				lib.Close()
			}
		}
		c.startFirstMonitor()
		c.verify()
	})
}
