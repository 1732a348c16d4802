package redis

import (
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/testkit/testsize"
)

// countRoundTrips returns the round trips that n sequential commands wait for. They are spaced out so that read leases
// have to be renewed.
func countRoundTrips(t *testing.T, c framework.RedisClient, n int, command ...string) float64 {
	var waited time.Duration
	for range n {
		start := time.Now()
		reply := c.Do(command...)
		waited += time.Since(start)
		require.False(t, framework.IsRedisError(reply), reply)
		time.Sleep(time.Millisecond)
	}

	trips := float64(waited) / float64(framework.PairRoundTrip)
	t.Logf("%d times %s: %.1f round trips", n, command[0], trips)
	return trips
}

func TestReadLease_SavesRoundTrips(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	forEachReplica(t, framework.PairOptions{}, func(t *testing.T, p *framework.ProxiedPair, here, _ string) {
		c := p.RedisAt(here)
		c.Do("HSET", "hash", "a", "1", "b", "2")

		reads := framework.ScaledCount(t, 1000)
		require.LessOrEqual(t, countRoundTrips(t, c, reads, "GET", "present"), 0.05*float64(reads))
		require.LessOrEqual(t, countRoundTrips(t, c, reads, "HGETALL", "hash"), 0.05*float64(reads))
		require.GreaterOrEqual(t, p.LeasedReads(here)+p.Proxies[here].CacheHits(), 0.95*float64(2*reads))
		require.Greater(t, p.Proxies[here].CacheHits(), 0.9*float64(2*reads))

		const writes = 50
		want := map[string]float64{p.Primary: 1, p.Standby: 2}[here]
		require.InDelta(t, want, countRoundTrips(t, c, writes, "LPUSH", "list", "v")/writes, 0.1)
		require.InDelta(t, want, countRoundTrips(t, c, writes, limiterCommand("limit")...)/writes, 0.1)
	})
}

// A worker on the same proxy commits continuously, on slow disks.
func TestReadLease_CollectionReadsDoNotQueueBehindCommits(t *testing.T) {
	t.Parallel()
	forEachReplica(t, framework.PairOptions{}, func(t *testing.T, p *framework.ProxiedPair, here, _ string) {
		c := p.RedisAt(here)
		c.Do("HSET", "hash", "a", "1")
		for _, n := range p.Nodes.ByName {
			n.Disk.Slow("journal sync", 10*time.Millisecond)
		}

		worker := newRedisLoad(t)
		defer worker.stop()
		worker.add(p.RedisAt(here), []string{"LPUSH", "jobs", "v"})
		require.Less(t, countRoundTrips(t, c, 100, "HGET", "hash", "a"), 50.0)
	})
}

// medianPause returns the median of the longest pause that fault causes, over several clusters.
func medianPause(t *testing.T, o framework.PairOptions, fault func(*framework.ProxiedPair)) time.Duration {
	pauses := make([]time.Duration, 9)
	for i := range pauses {
		framework.WithProxiedPair(t, o, func(t *testing.T, p *framework.ProxiedPair) {
			load := p.StartLeasedLoad(time.Millisecond / 2)
			time.Sleep(30 * time.Millisecond)
			fault(p)
			time.Sleep(40 * time.Millisecond)
			load.Stop()

			require.Empty(t, load.Violations)
			require.Empty(t, load.Failures)
			pauses[i] = load.LongestPause
		})
	}

	slices.Sort(pauses)
	return pauses[len(pauses)/2]
}

func TestReadLease_AddsLittleToPauses(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	for name, test := range map[string]struct {
		fault func(*framework.ProxiedPair)
		limit time.Duration
	}{
		"primary crashes": {func(p *framework.ProxiedPair) { p.Nodes.Crash(p.Primary) }, 5 * time.Millisecond},
		"standby crashes": {func(p *framework.ProxiedPair) { p.Nodes.Crash(p.Standby) }, 5 * time.Millisecond},
		"switchover":      {(*framework.ProxiedPair).RequestSwitchover, 15 * time.Millisecond},
	} {
		t.Run(name, func(t *testing.T) {
			strict := medianPause(t, framework.PairOptions{StrictReads: true}, test.fault)
			leased := medianPause(t, framework.PairOptions{}, test.fault)
			t.Logf("median pause: %s with strict reads, %s with read leases", strict, leased)
			require.LessOrEqual(t, leased-strict, test.limit)
		})
	}
}

func TestReadLease_DelaysOfMapsDoNotAddUp(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	var strict, leased time.Duration
	framework.WithProxiedPair(t, framework.PairOptions{StrictReads: true}, func(_ *testing.T, p *framework.ProxiedPair) { strict = p.PauseOfMaps(40) })
	framework.WithProxiedPair(t, framework.PairOptions{}, func(_ *testing.T, p *framework.ProxiedPair) { leased = p.PauseOfMaps(40) })

	t.Logf("longest pause: %s with strict reads, %s with read leases", strict, leased)
	require.LessOrEqual(t, leased-strict, 15*time.Millisecond, "at most the duration of one read lease")
}

func TestReadLease_AddsNoIdleTraffic(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	measure := func(o framework.PairOptions) (traffic float64) {
		framework.WithProxiedPair(t, o, func(_ *testing.T, p *framework.ProxiedPair) {
			p.AcquireReadLease(p.RedisAt(p.Primary))
			p.AcquireReadLease(p.RedisAt(p.Standby))
			time.Sleep(time.Second)
			traffic = p.Network.GigabytesPerMonth(p.Standby, 20*time.Second)
		})
		return traffic
	}

	strict, leased := measure(framework.PairOptions{StrictReads: true}), measure(framework.PairOptions{})
	t.Logf("GB a month: %.2f with strict reads, %.2f with read leases", strict, leased)
	require.InEpsilon(t, strict, leased, 0.02)
}
