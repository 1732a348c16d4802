package api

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

	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/daemon"
	"understudy.example/pkg/status/diagnose"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/wire"
)

// createNamedMaps creates n maps, and returns their sorted names.
func createNamedMaps(c *framework.Cluster, n int) (names []string) {
	for i := range n {
		name := fmt.Sprintf("map%02d", i)
		c.Admin.CreateMap(name)
		names = append(names, name)
	}
	return names
}

// countPrimaries returns the number of maps that each node serves.
func countPrimaries(c *framework.Cluster) map[string]int {
	counts := map[string]int{}
	for _, m := range c.AllMaps() {
		if m.Serving {
			counts[m.Primary]++
		}
	}
	return counts
}

// movePair requests a switchover or failover of the default map.
func movePair(c *framework.Cluster, path string) (changed wire.PrimaryChangeResponse) {
	c.T.Helper()
	resp := c.Admin.Send(http.MethodPost, path, "")
	require.Empty(c.T, resp.Code(), "%s", resp.Body)
	require.NoError(c.T, json.Unmarshal(resp.Body, &changed))
	return changed
}

func TestPair_CreateMapWaitsForStandby(t *testing.T) {
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		var created wire.MapResponse
		require.NoError(t, json.Unmarshal(c.Admin.Send(http.MethodPost, wire.PathMaps, `{"name":"shop"}`).Body, &created))
		require.True(t, framework.FullyReplicated(c.AllMaps()["shop"]))

		require.Equal(t, c.MapStatus().Primary, created.Primary)
		require.ElementsMatch(t, c.Nodes.Names(), created.Members)
	})
}

// The pair has more maps than move at a time.
func TestPair_MovesAllMapsBeforeResponding(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		names := createNamedMaps(c, 20)
		all, stop := c.Clients.StartWriters(names...)
		defer stop()

		c.Admin.PauseFailover(true)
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
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		_, standby := c.Roles()
		release := c.Nodes.ByName[standby].Disk.Stall("journal open")
		c.Admin.CreateMap("shop")
		all, stop := c.Clients.StartWriters("shop")
		defer stop()

		changed := movePair(c, "/v1/switchover")
		findings := c.Findings(diagnose.PairSplit)
		release()
		require.Empty(t, changed.Moved)
		require.Len(t, changed.LeftBehind, 1)
		require.Equal(t, "shop", changed.LeftBehind[0].Map)
		require.Len(t, findings, 1)
		require.Equal(t, standby+" is not in sync", findings[0].Detail)

		time.Sleep(12 * time.Second)
		require.Equal(t, map[string]int{standby: 2}, countPrimaries(c))
		require.Empty(t, c.Findings(diagnose.PairSplit))
		stop()
		checkWriters(c, all)
	})
}

func TestPair_RetriesMapThatIsBrieflyUnready(t *testing.T) {
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		_, standby := c.Roles()
		release := c.Nodes.ByName[standby].Disk.Stall("journal open")
		c.Admin.CreateMap("shop")

		time.AfterFunc(200*time.Millisecond, release)
		require.Equal(t, []string{"shop"}, movePair(c, "/v1/switchover").Moved)
	})
}

// The primary needs 40 ms for each handshake, even for one that the standby has abandoned. If all maps dialed together,
// their timeouts and retries would keep its queue growing.
func TestPair_StandbyRejoinsDespiteSlowHandshakes(t *testing.T) {
	framework.SkipInShortSuite(t)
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

	o := framework.TwoNodes()
	o.Network = func(name string, n daemon.Network) daemon.Network {
		dial := n.Dial
		n.Dial = func(ctx context.Context, network, to string) (net.Conn, error) {
			if isSlow.Load() && name == "app2" && to == framework.NodeAt("app1") {
				if err := wake.Sleep(ctx, enqueueHandshake()); err != nil {
					return nil, err
				}
			}
			return dial(ctx, network, to)
		}
		return n
	}

	framework.WithCluster(t, o, func(t *testing.T, c *framework.Cluster) {
		createNamedMaps(c, 60)
		c.Nodes.Crash("app2")
		c.WaitMaps("app1 serves alone", func(m wire.MapStatus) bool { return len(m.InSync) == 1 })

		isSlow.Store(true)
		c.Nodes.Start("app2")
		time.Sleep(6 * time.Second)
		for name, m := range c.AllMaps() {
			require.True(t, framework.FullyReplicated(m), name)
		}
	})
}

// Faults interrupt primary changes until they have split the pair. It must reunite, and then make no further switchover.
func TestPair_ReunitesAfterRandomFaults(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	framework.ForSeeds(t, 0, func(t *testing.T, seed uint64, _ framework.Options) {
		framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
			createNamedMaps(c, 3)
			c.Network.SetLANLatency()
			rng := rand.New(rand.NewPCG(seed, 3))
			for faults := 0; faults < 5 || len(countPrimaries(c)) == 1; faults++ {
				require.Less(t, faults, 500, "no fault has split the pair")
				interruptPairMove(c, rng)
				c.WaitMaps("all replicas", framework.FullyReplicated)
			}

			// A stall delays the reunion by ten minutes.
			for start := time.Now(); len(countPrimaries(c)) > 1; time.Sleep(time.Second) {
				require.Less(t, time.Since(start), 11*time.Minute, "%v", c.Findings(diagnose.PairSplit))
			}

			time.Sleep(time.Second)
			before := c.AllMaps()
			time.Sleep(30 * time.Second)
			for name, m := range c.AllMaps() {
				require.Equal(t, before["default"].Primary, m.Primary, name)
				require.Equal(t, before[name].Epoch, m.Epoch, name)
			}
		})
	})
}

// interruptPairMove starts a switchover or failover, injects a random fault shortly afterwards, and repairs it.
func interruptPairMove(c *framework.Cluster, rng *rand.Rand) {
	sleepUpTo := func(d time.Duration) { time.Sleep(time.Duration(rng.Int64N(int64(d)))) }
	node := c.Nodes.Names()[rng.IntN(2)]

	sleepUpTo(time.Second)
	done := c.Admin.SendAsync([]string{"/v1/switchover", "/v1/failover"}[rng.IntN(2)], "")
	sleepUpTo(20 * time.Millisecond)

	switch rng.IntN(6) {
	case 0:
		c.Nodes.Crash(node)
		sleepUpTo(time.Second)
		c.Nodes.Start(node)
	case 1:
		c.Disks.PowerLoss(node, rng)
		sleepUpTo(time.Second)
		c.Nodes.Start(node)
	case 2:
		c.Freeze(node)
		sleepUpTo(time.Second)
		c.Unfreeze(node)
	case 3:
		c.Net.CutBoth(node, framework.MonitorName)
		sleepUpTo(time.Second)
		c.Net.HealAll()
	case 4:
		c.Net.CutBoth("app1", "app2")
		sleepUpTo(time.Second)
		c.Net.HealAll()
	case 5:
		c.Monitors.CrashFirst()
		c.Monitors.StartFirst()
	}
	<-done
}
