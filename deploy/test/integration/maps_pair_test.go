package integration

import (
	"context"
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"net"
	"net/http"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/daemon"
	"understudy.example/pkg/diagnose"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/wire"
)

// createNamedMaps creates n maps, and returns their sorted names.
func createNamedMaps(c *cluster, n int) (names []string) {
	for i := range n {
		name := fmt.Sprintf("map%02d", i)
		c.createMap(name)
		names = append(names, name)
	}
	return names
}

// countPrimaries returns the number of maps that each node serves.
func countPrimaries(c *cluster) map[string]int {
	counts := map[string]int{}
	for _, m := range c.allMaps() {
		if m.Serving {
			counts[m.Primary]++
		}
	}
	return counts
}

// movePair requests a switchover or failover of the default map.
func movePair(c *cluster, path string) (changed wire.PrimaryChangeResponse) {
	c.t.Helper()
	resp := c.admin(http.MethodPost, path, "")
	require.Empty(c.t, resp.code(), "%s", resp.body)
	require.NoError(c.t, json.Unmarshal(resp.body, &changed))
	return changed
}

func TestPair_CreateMapWaitsForStandby(t *testing.T) {
	t.Parallel()
	withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
		var created wire.MapResponse
		require.NoError(t, json.Unmarshal(c.admin(http.MethodPost, wire.PathMaps, `{"name":"shop"}`).body, &created))
		require.True(t, fullyReplicated(c.allMaps()["shop"]))

		require.Equal(t, c.mapStatus().Primary, created.Primary)
		require.ElementsMatch(t, c.nodeNames(), created.Members)
	})
}

// The pair has more maps than move at a time.
func TestPair_MovesAllMapsBeforeResponding(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
		names := createNamedMaps(c, 20)
		all, stop := startWriters(c, names...)
		defer stop()

		c.pauseFailover(true)
		for _, path := range []string{"/v1/switchover", "/v1/switchover", "/v1/failover"} {
			changed := movePair(c, path)
			require.Empty(t, changed.LeftBehind)
			require.Equal(t, names, changed.Moved)
			require.Equal(t, map[string]int{changed.To: 1 + len(names)}, countPrimaries(c))
		}

		time.Sleep(time.Second)
		stop()
		checkWriters(c, all)
	})
}

// The map shop is created while the standby cannot open a journal, so only default is in sync.
func TestPair_MapLeftBehindFollowsLater(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
		_, standby := c.roles()
		release := c.nodes[standby].disk.Stall("journal open")
		c.createMap("shop")
		all, stop := startWriters(c, "shop")
		defer stop()

		changed := movePair(c, "/v1/switchover")
		findings := c.findings(diagnose.PairSplit)
		release()
		require.Empty(t, changed.Moved)
		require.Len(t, changed.LeftBehind, 1)
		require.Equal(t, "shop", changed.LeftBehind[0].Map)
		require.Len(t, findings, 1)
		require.Equal(t, standby+" is not in sync", findings[0].Detail)

		time.Sleep(12 * time.Second)
		require.Equal(t, map[string]int{standby: 2}, countPrimaries(c))
		require.Empty(t, c.findings(diagnose.PairSplit))
		stop()
		checkWriters(c, all)
	})
}

func TestPair_RetriesMapThatIsBrieflyUnready(t *testing.T) {
	t.Parallel()
	withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
		_, standby := c.roles()
		release := c.nodes[standby].disk.Stall("journal open")
		c.createMap("shop")

		time.AfterFunc(200*time.Millisecond, release)
		require.Equal(t, []string{"shop"}, movePair(c, "/v1/switchover").Moved)
	})
}

// The primary needs 40 ms for each handshake, even for one that the standby has abandoned. If all maps dialed together,
// their timeouts and retries would keep its queue growing.
func TestPair_StandbyRejoinsDespiteSlowHandshakes(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()

	var isSlow atomic.Bool
	var mu sync.Mutex
	var busyUntil time.Time
	enqueueHandshake := func() time.Duration {
		mu.Lock()
		defer mu.Unlock()
		wait := max(0, time.Until(busyUntil)) + 40*time.Millisecond
		busyUntil = time.Now().Add(wait)
		return wait
	}

	o := twoNodes()
	o.network = func(name string, n daemon.Network) daemon.Network {
		dial := n.Dial
		n.Dial = func(ctx context.Context, network, to string) (net.Conn, error) {
			if isSlow.Load() && name == "app2" && to == address("app1") {
				if err := wake.Sleep(ctx, enqueueHandshake()); err != nil {
					return nil, err
				}
			}
			return dial(ctx, network, to)
		}
		return n
	}

	withCluster(t, o, func(t *testing.T, c *cluster) {
		createNamedMaps(c, 60)
		c.crash("app2")
		c.waitMaps("app1 serves alone", func(m wire.MapStatus) bool { return len(m.InSync) == 1 })

		isSlow.Store(true)
		c.start("app2")
		time.Sleep(6 * time.Second)
		for name, m := range c.allMaps() {
			require.True(t, fullyReplicated(m), name)
		}
	})
}

// Faults interrupt primary changes until they have split the pair. It must reunite, and then make no further switchover.
func TestPair_ReunitesAfterRandomFaults(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	forSeeds(t, 0, func(t *testing.T, seed uint64, _ clusterOptions) {
		withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
			createNamedMaps(c, 3)
			c.setLANLatency()
			rng := rand.New(rand.NewPCG(seed, 3))
			for faults := 0; faults < 5 || len(countPrimaries(c)) == 1; faults++ {
				require.Less(t, faults, 500, "no fault has split the pair")
				interruptPairMove(c, rng)
				c.waitMaps("all replicas", fullyReplicated)
			}

			// A stall delays the reunion by ten minutes.
			for start := time.Now(); len(countPrimaries(c)) > 1; time.Sleep(time.Second) {
				require.Less(t, time.Since(start), 11*time.Minute, "%v", c.findings(diagnose.PairSplit))
			}

			time.Sleep(time.Second)
			before := c.allMaps()
			time.Sleep(30 * time.Second)
			for name, m := range c.allMaps() {
				require.Equal(t, before["default"].Primary, m.Primary, name)
				require.Equal(t, before[name].Epoch, m.Epoch, name)
			}
		})
	})
}

// interruptPairMove starts a switchover or failover, injects a random fault shortly afterwards, and repairs it.
func interruptPairMove(c *cluster, rng *rand.Rand) {
	sleepUpTo := func(d time.Duration) { time.Sleep(time.Duration(rng.Int64N(int64(d)))) }
	node := c.nodeNames()[rng.IntN(2)]

	sleepUpTo(time.Second)
	done := c.adminAsync([]string{"/v1/switchover", "/v1/failover"}[rng.IntN(2)], "")
	sleepUpTo(20 * time.Millisecond)

	switch rng.IntN(6) {
	case 0:
		c.crash(node)
		sleepUpTo(time.Second)
		c.start(node)
	case 1:
		c.powerLoss(node, rng)
		sleepUpTo(time.Second)
		c.start(node)
	case 2:
		c.freeze(node)
		sleepUpTo(time.Second)
		c.unfreeze(node)
	case 3:
		c.net.CutBoth(node, monitorName)
		sleepUpTo(time.Second)
		c.net.HealAll()
	case 4:
		c.net.CutBoth("app1", "app2")
		sleepUpTo(time.Second)
		c.net.HealAll()
	case 5:
		c.crashFirstMonitor()
		c.startFirstMonitor()
	}
	<-done
}
