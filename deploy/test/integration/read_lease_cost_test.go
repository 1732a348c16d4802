package integration

import (
	"fmt"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/testkit/testsize"
)

// countRoundTrips returns the round trips that n sequential commands wait for. They are spaced out so that read leases
// have to be renewed.
func countRoundTrips(t *testing.T, c redisClient, n int, command ...string) float64 {
	var waited time.Duration
	for range n {
		start := time.Now()
		reply := c.do(command...)
		waited += time.Since(start)
		require.False(t, isRedisError(reply), reply)
		time.Sleep(time.Millisecond)
	}

	trips := float64(waited) / float64(pairRoundTrip)
	t.Logf("%d times %s: %.1f round trips", n, command[0], trips)
	return trips
}

func TestReadLease_SavesRoundTrips(t *testing.T) {
	t.Parallel()
	forEachReplica(t, pairOptions{}, func(t *testing.T, p *proxiedPair, here, _ string) {
		c := p.redisAt(here)
		c.do("HSET", "hash", "a", "1", "b", "2")

		reads := scaledCount(1000)
		require.LessOrEqual(t, countRoundTrips(t, c, reads, "GET", "present"), 0.05*float64(reads))
		require.LessOrEqual(t, countRoundTrips(t, c, reads, "HGETALL", "hash"), 0.05*float64(reads))
		require.GreaterOrEqual(t, p.leasedReads(here), 0.95*float64(2*reads))

		const writes = 50
		want := map[string]float64{p.primary: 1, p.standby: 2}[here]
		require.InDelta(t, want, countRoundTrips(t, c, writes, "LPUSH", "list", "v")/writes, 0.1)
		require.InDelta(t, want, countRoundTrips(t, c, writes, limiterCommand("limit")...)/writes, 0.1)
	})
}

// A worker on the same proxy commits continuously, on slow disks.
func TestReadLease_CollectionReadsDoNotQueueBehindCommits(t *testing.T) {
	t.Parallel()
	forEachReplica(t, pairOptions{}, func(t *testing.T, p *proxiedPair, here, _ string) {
		c := p.redisAt(here)
		c.do("HSET", "hash", "a", "1")
		for _, n := range p.nodes {
			n.disk.Slow("journal sync", 10*time.Millisecond)
		}

		worker := newRedisLoad(t)
		defer worker.stop()
		worker.add(p.redisAt(here), []string{"LPUSH", "jobs", "v"})
		require.Less(t, countRoundTrips(t, c, 100, "HGET", "hash", "a"), 50.0)
	})
}

// medianPause returns the median of the longest pause that fault causes, over several clusters.
func medianPause(t *testing.T, o pairOptions, fault func(*proxiedPair)) time.Duration {
	pauses := make([]time.Duration, 9)
	for i := range pauses {
		withProxiedPair(t, o, func(t *testing.T, p *proxiedPair) {
			load := p.startLeasedLoad(time.Millisecond / 2)
			time.Sleep(30 * time.Millisecond)
			fault(p)
			time.Sleep(40 * time.Millisecond)
			load.stop()

			require.Empty(t, load.violations)
			require.Empty(t, load.failures)
			pauses[i] = load.longestPause
		})
	}

	slices.Sort(pauses)
	return pauses[len(pauses)/2]
}

func TestReadLease_AddsLittleToPauses(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	for name, test := range map[string]struct {
		fault func(*proxiedPair)
		limit time.Duration
	}{
		"primary crashes": {func(p *proxiedPair) { p.crash(p.primary) }, 5 * time.Millisecond},
		"standby crashes": {func(p *proxiedPair) { p.crash(p.standby) }, 5 * time.Millisecond},
		"switchover":      {(*proxiedPair).requestSwitchover, 15 * time.Millisecond},
	} {
		t.Run(name, func(t *testing.T) {
			strict := medianPause(t, pairOptions{strictReads: true}, test.fault)
			leased := medianPause(t, pairOptions{}, test.fault)
			t.Logf("median pause: %s with strict reads, %s with read leases", strict, leased)
			require.LessOrEqual(t, leased-strict, test.limit)
		})
	}
}

// pauseOfMaps crashes a node while count maps are being read, and returns the longest pause.
func (p *proxiedPair) pauseOfMaps(count int) time.Duration {
	p.createMaps(count + 1)
	clients := make([]redisClient, count)
	for i := range clients {
		clients[i] = p.startProxyNear(p.primary, fmt.Sprint("web", i), fmt.Sprint("m", i)).redis()
	}

	pauses := make([]time.Duration, count)
	var readers sync.WaitGroup
	for i, c := range clients {
		readers.Go(func() {
			for range 30 {
				start := time.Now()
				require.Equal(p.t, "1", c.do("GET", "present"))
				pauses[i] = max(pauses[i], time.Since(start))
				time.Sleep(2 * time.Millisecond)
			}
		})
	}

	time.Sleep(30 * time.Millisecond)
	p.crash(p.primary)
	readers.Wait()
	return slices.Max(pauses)
}

func TestReadLease_DelaysOfMapsDoNotAddUp(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	var strict, leased time.Duration
	withProxiedPair(t, pairOptions{strictReads: true}, func(_ *testing.T, p *proxiedPair) { strict = p.pauseOfMaps(40) })
	withProxiedPair(t, pairOptions{}, func(_ *testing.T, p *proxiedPair) { leased = p.pauseOfMaps(40) })

	t.Logf("longest pause: %s with strict reads, %s with read leases", strict, leased)
	require.LessOrEqual(t, leased-strict, 15*time.Millisecond, "at most the duration of one read lease")
}

func TestReadLease_AddsNoIdleTraffic(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	measure := func(o pairOptions) (traffic float64) {
		withProxiedPair(t, o, func(_ *testing.T, p *proxiedPair) {
			p.acquireReadLease(p.redisAt(p.primary))
			p.acquireReadLease(p.redisAt(p.standby))
			time.Sleep(time.Second)
			traffic = gigabytesPerMonth(p.cluster, p.standby, 20*time.Second)
		})
		return traffic
	}

	strict, leased := measure(pairOptions{strictReads: true}), measure(pairOptions{})
	t.Logf("GB a month: %.2f with strict reads, %.2f with read leases", strict, leased)
	require.InEpsilon(t, strict, leased, 0.02)
}
