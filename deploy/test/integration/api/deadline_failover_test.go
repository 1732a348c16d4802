package api

import (
	"fmt"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	appnode "understudy.example/appnode/server"
	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/store"
	"understudy.example/pkg/testkit/memnet"
)

// The lateness must not accumulate, and the nodes' wall clocks must not matter.
func TestDeadline_SurvivesPrimaryChanges(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	for name, change := range map[string]func(c *framework.Cluster){
		"crashes":     func(c *framework.Cluster) { c.Nodes.Start(crashPrimary(c)) },
		"switchovers": func(c *framework.Cluster) { c.Admin.Switchover() },
		"fast restarts": func(c *framework.Cluster) {
			primary := c.MapStatus().Primary
			c.Nodes.Crash(primary)
			c.Nodes.Start(primary)
		},
	} {
		t.Run(name, func(t *testing.T) {
			framework.WithCluster(t, framework.TwoNodes(), func(_ *testing.T, c *framework.Cluster) {
				c.Clock("app2").Step(3 * time.Hour)
				k := putExpiring(c, "session", 8*time.Second)
				for range 4 {
					change(c)
					time.Sleep(700 * time.Millisecond)
					c.WaitReplicas()
				}
				requireExpiry(c, k, framework.OnTime)
			})
		})
	}
}

// leaveBehind writes enough to trim the journal, so that a stopped standby will need a snapshot.
func leaveBehind(c *framework.Cluster) {
	c.T.Helper()
	for i := range 16 {
		require.Empty(c.T, c.HTTP.Put(framework.MonitorAddress, fmt.Sprint(framework.StrictPrefix, i%2), strings.Repeat("x", 200_000)).Code())
	}
}

// A standby that catches up receives old expiry records, or none at all. It is promoted as soon as it is in sync, before
// the next periodic record.
func TestDeadline_SurvivesPromotionAfterCatchUp(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	for name, whileStopped := range map[string]func(c *framework.Cluster, standby string){
		"from the journal": func(*framework.Cluster, string) {},
		"from a snapshot":  func(c *framework.Cluster, _ string) { leaveBehind(c) },
		"on an empty disk": func(c *framework.Cluster, standby string) {
			c.Nodes.Wipe(standby)
			leaveBehind(c)
		},
		// The record that the primary writes when the standby connects is old by the time it arrives.
		"over a slow link": func(c *framework.Cluster, _ string) {
			for i := range 4 {
				c.Clients.MustPut(fmt.Sprint("large", i), strings.Repeat("x", 50_000))
			}
			c.Network.LimitBandwidth(200_000)
		},
		"with a wall clock far ahead": func(c *framework.Cluster, standby string) { c.Clock(standby).Step(10 * framework.Year) },
	} {
		t.Run(name, func(t *testing.T) {
			framework.WithCluster(t, framework.TwoNodes(), func(_ *testing.T, c *framework.Cluster) {
				primary, standby := c.Roles()
				k := putExpiring(c, "session", 10*time.Second)
				c.Nodes.Crash(standby)
				c.WaitInSync(primary)
				whileStopped(c, standby)
				time.Sleep(store.ExpiryInterval + time.Second)

				c.Nodes.Start(standby)
				c.WaitReplicas()
				crashPrimary(c)
				requireExpiry(c, k, framework.OnTime)
			})
		})
	}
}

// standbyLag is a replication delay that does not remove a standby from the in-sync set.
const standbyLag = 400 * time.Millisecond

// putWhileLagging writes a map's first key with a TTL while the link from the primary to standby is slow. The standby's
// expiry clock is then behind by standbyLag, until the next expiry record.
func putWhileLagging(c *framework.Cluster, standby string, ttl time.Duration) framework.ExpiringKey {
	c.T.Helper()
	c.Clients.MustPut("connected", "v") // A new connection to the primary would wait for the slow link too.
	before := c.MapStatus()
	c.Net.SetLink(before.Primary, standby, memnet.Link{Delay: standbyLag})
	k := putExpiring(c, "lagging", ttl)
	c.Net.SetLink(before.Primary, standby, memnet.Link{})
	time.Sleep(standbyLag) // Later data would queue behind the delayed data.
	require.Equal(c.T, before.InSync, c.MapStatus().InSync)

	k.Latest = k.Earliest // Only the response was delayed.
	return k
}

func TestDeadline_IsLateByLagOfPromotedStandby(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		_, standby := c.Roles()
		k := putWhileLagging(c, standby, 3*time.Second)
		crashPrimary(c)
		require.GreaterOrEqual(t, requireExpiry(c, k, standbyLag+framework.OnTime), standbyLag)
	})
}

// A burst keeps the standby almost as far behind as the in-sync set allows, so the periodic expiry record arrives late.
func TestDeadline_SurvivesFailoverUnderBacklog(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithCluster(t, framework.WithLargeSegments(), func(t *testing.T, c *framework.Cluster) {
		primary, standby := c.Roles()
		k := putExpiring(c, "session", 9*time.Second)
		c.Network.SetLink(primary, standby, memnet.Link{Rate: 2_500_000, Buffer: 8e6})
		time.Sleep(store.ExpiryInterval - 200*time.Millisecond)
		c.RequireReplicated(c.Clients.WriteBurst(framework.NodeAt(primary), 47, 100_000, time.Millisecond))

		crashPrimary(c)
		require.Greater(t, requireExpiry(c, k, framework.MaxLateness), time.Second, "the backlog was too short")
	})
}

// The standby's clock is behind, so it does not know that the key is due. If the link is still slow, it has not received
// the deletion either.
func TestDeadline_AppliesToReadsAtLaggingStandby(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	for _, delay := range []time.Duration{0, standbyLag} {
		t.Run(delay.String(), func(t *testing.T) {
			framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
				primary, standby := c.Roles()
				k := putWhileLagging(c, standby, 2*time.Second)
				require.True(t, keyExists(c, framework.NodeAt(standby), k.Name))

				c.Net.SetLink(primary, standby, memnet.Link{Delay: delay})
				time.Sleep(time.Until(k.Latest) + framework.MaxUsualLateness)
				require.False(t, keyExists(c, framework.NodeAt(standby), k.Name))
			})
		})
	}
}

// The new primary's clock is behind that of the third node, which is promoted next. That node must have set its clock
// back, or the deadlines that the second primary assigned would pass early.
func TestDeadline_IsNotEarlyAfterLaggingPrimary(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	o := framework.ThreeNodes()
	o.Node = func(name string, o *appnode.Options) {
		if name == "app2" {
			o.Priority++
		}
	}
	framework.WithCluster(t, o, func(t *testing.T, c *framework.Cluster) {
		makePrimary(c, "app1")
		c.Clock("app1").Suspend(time.Hour) // All expiry clocks would otherwise agree without any record.
		first := putWhileLagging(c, "app2", 5*time.Second)

		crashPrimary(c)
		require.Equal(t, "app2", c.WaitInSync("app2", "app3").Primary)
		second := putExpiring(c, "second", 2*time.Second)

		crashPrimary(c)
		requireExpiry(c, second, framework.OnTime)
		requireExpiry(c, first, standbyLag+framework.OnTime)
	})
}

// The last standby of a chain gets the clock through another standby.
func TestDeadline_ReachesEndOfChain(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithCluster(t, framework.WithChainTopology(framework.ThreeNodes()), func(t *testing.T, c *framework.Cluster) {
		c.WaitChained()
		for _, name := range c.Standbys() {
			k := putExpiring(c, "read", time.Second)
			time.Sleep(time.Until(k.Earliest) - framework.OnTime)
			require.True(t, keyExists(c, framework.NodeAt(name), k.Name), name)
			time.Sleep(time.Until(k.Latest) + framework.OnTime)
			require.False(t, keyExists(c, framework.NodeAt(name), k.Name), name)
		}

		k := putExpiring(c, "session", 4*time.Second)
		first := crashPrimary(c)
		c.WaitInSync(slices.DeleteFunc(c.Nodes.Names(), func(name string) bool { return name == first })...)
		crashPrimary(c)
		requireExpiry(c, k, framework.OnTime)
	})
}

func TestDeadline_IgnoresMinReplicas(t *testing.T) {
	t.Parallel()
	o := framework.TwoNodes()
	o.Settings = func(s *protocol.Settings) { s.MinReplicas = 2 }
	framework.WithCluster(t, o, func(t *testing.T, c *framework.Cluster) {
		primary, standby := c.Roles()
		read := putExpiring(c, "read", 3*time.Second)
		unread := putExpiring(c, "unread", 4*time.Second)
		c.Nodes.Crash(standby)
		c.WaitInSync(primary)
		require.Equal(t, problem.TooFewReplicas, keyRequest(c, http.MethodPut, "other").Code())

		requireExpiry(c, read, framework.OnTime)
		time.Sleep(time.Until(unread.Latest) + framework.MaxUsualLateness)
		require.Equal(t, problem.NotFound, c.Clients.StaleRead(primary, "/v1/kv/unread").Code())
	})
}

// A due key cannot be deleted, so it must be neither returned nor reported as missing. Other reads are unaffected.
func TestDeadline_FailsOnlyCoveringReadsOnFullDisks(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithCluster(t, framework.Options{Nodes: 2, CopyOnWrite: true}, func(t *testing.T, c *framework.Cluster) {
		due := putExpiring(c, "due", 2*time.Second)
		putExpiring(c, "later", time.Hour)
		for _, n := range c.Nodes.ByName {
			n.Mem.SetCapacity(1)
		}
		time.Sleep(time.Until(due.Latest) + store.ExpiryInterval)

		for _, addr := range []string{framework.MonitorAddress, framework.NodeAt("app1"), framework.NodeAt("app2")} {
			list := func(prefix string) problem.Code {
				return c.HTTP.Send(http.MethodGet, addr+"/v1/kv?prefix="+prefix, "").Code()
			}
			require.Equal(t, problem.DiskFull, c.HTTP.Get(addr, due.Name).Code(), addr)
			require.Equal(t, problem.DiskFull, list("d"), addr)
			require.True(t, keyExists(c, addr, "later"), addr)
			require.False(t, keyExists(c, addr, "missing"), addr)
			require.Empty(t, list("l"), addr)
		}
		c.Clients.Backup().MustSave("")

		// The sweep resumes without a request.
		c.Disks.FreeAll()
		c.Eventually("the key is deleted", func() bool {
			return c.Clients.StaleRead(c.MapStatus().Primary, "/v1/kv/due").Code() == problem.NotFound
		})
		requireExpiry(c, putExpiring(c, "new", time.Second), framework.OnTime)
	})
}

// The asynchronous standby restarts before it is promoted, so it depends on its own wall clock, which is far off.
func TestDeadline_SurvivesForcedFailover(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithCluster(t, framework.WithAsyncStandbys(false), func(t *testing.T, c *framework.Cluster) {
		c.Clock(framework.AsyncName).Step(400 * time.Hour)
		c.Nodes.AddAsyncStandby(framework.AsyncName, framework.WANLink)
		k := putExpiring(c, "session", 30*time.Second)
		c.WaitAsyncCaughtUp(framework.AsyncName)

		// A linearizable read there is as current as anywhere else.
		short := putExpiring(c, "short", time.Second)
		time.Sleep(time.Until(short.Latest) + framework.OnTime)
		require.False(t, keyExists(c, framework.NodeAt(framework.AsyncName), short.Name))

		for _, name := range c.Nodes.Names() {
			c.Nodes.PowerOff(name)
		}
		time.Sleep(10 * time.Second)
		c.Nodes.Start(framework.AsyncName)
		time.Sleep(5 * time.Second)
		c.Admin.ForceFailover(framework.AsyncName)

		c.Network.SetAllLinks(memnet.Link{})
		requireExpiry(c, k, framework.MaxLateness)
	})
}

func TestDeadline_SurvivesRegistryRebuild(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(_ *testing.T, c *framework.Cluster) {
		primary, _ := c.Roles()
		k := putExpiring(c, "before", 15*time.Second)
		c.Monitors.LoseRegistry()
		c.Admin.MustRebuild(primary, false)

		requireExpiry(c, putExpiring(c, "after", time.Second, "If-None-Match", "*"), framework.OnTime)
		requireExpiry(c, k, framework.OnTime)
	})
}
