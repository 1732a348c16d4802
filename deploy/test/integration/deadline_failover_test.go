package integration

import (
	"fmt"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	appnode "understudy.example/appnode/server"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/store"
	"understudy.example/pkg/testkit/memnet"
)

// The lateness must not accumulate, and the nodes' wall clocks must not matter.
func TestDeadline_SurvivesPrimaryChanges(t *testing.T) {
	t.Parallel()
	for name, change := range map[string]func(c *cluster){
		"crashes":     func(c *cluster) { c.start(crashPrimary(c)) },
		"switchovers": (*cluster).switchover,
		"fast restarts": func(c *cluster) {
			primary := c.mapStatus().Primary
			c.crash(primary)
			c.start(primary)
		},
	} {
		t.Run(name, func(t *testing.T) {
			withCluster(t, twoNodes(), func(_ *testing.T, c *cluster) {
				c.clock("app2").step(3 * time.Hour)
				k := putExpiring(c, "session", 8*time.Second)
				for range 4 {
					change(c)
					time.Sleep(700 * time.Millisecond)
					c.waitReplicas()
				}
				requireExpiry(c, k, onTime)
			})
		})
	}
}

// leaveBehind writes enough to trim the journal, so that a stopped standby will need a snapshot.
func leaveBehind(c *cluster) {
	c.t.Helper()
	for i := range 16 {
		require.Empty(c.t, c.http.put(monitorAddress, fmt.Sprint(strictPrefix, i%2), strings.Repeat("x", 200_000)).code())
	}
}

// A standby that catches up receives old expiry records, or none at all. It is promoted as soon as it is in sync, before
// the next periodic record.
func TestDeadline_SurvivesPromotionAfterCatchUp(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	for name, whileStopped := range map[string]func(c *cluster, standby string){
		"from the journal": func(*cluster, string) {},
		"from a snapshot":  func(c *cluster, _ string) { leaveBehind(c) },
		"on an empty disk": func(c *cluster, standby string) {
			c.wipe(standby)
			leaveBehind(c)
		},
		// The record that the primary writes when the standby connects is old by the time it arrives.
		"over a slow link": func(c *cluster, _ string) {
			for i := range 4 {
				c.mustPut(fmt.Sprint("large", i), strings.Repeat("x", 50_000))
			}
			c.limitBandwidth(200_000)
		},
		"with a wall clock far ahead": func(c *cluster, standby string) { c.clock(standby).step(10 * year) },
	} {
		t.Run(name, func(t *testing.T) {
			withCluster(t, twoNodes(), func(_ *testing.T, c *cluster) {
				primary, standby := c.roles()
				k := putExpiring(c, "session", 10*time.Second)
				c.crash(standby)
				c.waitInSync(primary)
				whileStopped(c, standby)
				time.Sleep(store.ExpiryInterval + time.Second)

				c.start(standby)
				c.waitReplicas()
				crashPrimary(c)
				requireExpiry(c, k, onTime)
			})
		})
	}
}

// standbyLag is a replication delay that does not remove a standby from the in-sync set.
const standbyLag = 400 * time.Millisecond

// putWhileLagging writes a map's first key with a TTL while the link from the primary to standby is slow. The standby's
// expiry clock is then behind by standbyLag, until the next expiry record.
func putWhileLagging(c *cluster, standby string, ttl time.Duration) expiringKey {
	c.t.Helper()
	c.mustPut("connected", "v") // A new connection to the primary would wait for the slow link too.
	before := c.mapStatus()
	c.net.SetLink(before.Primary, standby, memnet.Link{Delay: standbyLag})
	k := putExpiring(c, "lagging", ttl)
	c.net.SetLink(before.Primary, standby, memnet.Link{})
	time.Sleep(standbyLag) // Later data would queue behind the delayed data.
	require.Equal(c.t, before.InSync, c.mapStatus().InSync)

	k.latest = k.earliest // Only the response was delayed.
	return k
}

func TestDeadline_IsLateByLagOfPromotedStandby(t *testing.T) {
	t.Parallel()
	withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
		_, standby := c.roles()
		k := putWhileLagging(c, standby, 3*time.Second)
		crashPrimary(c)
		require.GreaterOrEqual(t, requireExpiry(c, k, standbyLag+onTime), standbyLag)
	})
}

// A burst keeps the standby almost as far behind as the in-sync set allows, so the periodic expiry record arrives late.
func TestDeadline_SurvivesFailoverUnderBacklog(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	withCluster(t, withLargeSegments(), func(t *testing.T, c *cluster) {
		primary, standby := c.roles()
		k := putExpiring(c, "session", 9*time.Second)
		c.setLink(primary, standby, memnet.Link{Rate: 2_500_000, Buffer: 8e6})
		time.Sleep(store.ExpiryInterval - 200*time.Millisecond)
		requireReplicated(c, writeBurst(c, address(primary), 47, 100_000, time.Millisecond))

		crashPrimary(c)
		require.Greater(t, requireExpiry(c, k, maxLateness), time.Second, "the backlog was too short")
	})
}

// The standby's clock is behind, so it does not know that the key is due. If the link is still slow, it has not received
// the deletion either.
func TestDeadline_AppliesToReadsAtLaggingStandby(t *testing.T) {
	t.Parallel()
	for _, delay := range []time.Duration{0, standbyLag} {
		t.Run(delay.String(), func(t *testing.T) {
			withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
				primary, standby := c.roles()
				k := putWhileLagging(c, standby, 2*time.Second)
				require.True(t, keyExists(c, address(standby), k.name))

				c.net.SetLink(primary, standby, memnet.Link{Delay: delay})
				time.Sleep(time.Until(k.latest) + maxUsualLateness)
				require.False(t, keyExists(c, address(standby), k.name))
			})
		})
	}
}

// The new primary's clock is behind that of the third node, which is promoted next. That node must have set its clock
// back, or the deadlines that the second primary assigned would pass early.
func TestDeadline_IsNotEarlyAfterLaggingPrimary(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	o := threeNodes()
	o.node = func(name string, o *appnode.Options) {
		if name == "app2" {
			o.Priority++
		}
	}
	withCluster(t, o, func(t *testing.T, c *cluster) {
		makePrimary(c, "app1")
		c.clock("app1").suspend(time.Hour) // All expiry clocks would otherwise agree without any record.
		first := putWhileLagging(c, "app2", 5*time.Second)

		crashPrimary(c)
		require.Equal(t, "app2", c.waitInSync("app2", "app3").Primary)
		second := putExpiring(c, "second", 2*time.Second)

		crashPrimary(c)
		requireExpiry(c, second, onTime)
		requireExpiry(c, first, standbyLag+onTime)
	})
}

// The last standby of a chain gets the clock through another standby.
func TestDeadline_ReachesEndOfChain(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	withCluster(t, withChainTopology(threeNodes()), func(t *testing.T, c *cluster) {
		waitChained(c)
		for _, name := range c.standbys() {
			k := putExpiring(c, "read", time.Second)
			time.Sleep(time.Until(k.earliest) - onTime)
			require.True(t, keyExists(c, address(name), k.name), name)
			time.Sleep(time.Until(k.latest) + onTime)
			require.False(t, keyExists(c, address(name), k.name), name)
		}

		k := putExpiring(c, "session", 4*time.Second)
		first := crashPrimary(c)
		c.waitInSync(slices.DeleteFunc(c.nodeNames(), func(name string) bool { return name == first })...)
		crashPrimary(c)
		requireExpiry(c, k, onTime)
	})
}

func TestDeadline_IgnoresMinReplicas(t *testing.T) {
	t.Parallel()
	o := twoNodes()
	o.settings = func(s *protocol.Settings) { s.MinReplicas = 2 }
	withCluster(t, o, func(t *testing.T, c *cluster) {
		primary, standby := c.roles()
		read := putExpiring(c, "read", 3*time.Second)
		unread := putExpiring(c, "unread", 4*time.Second)
		c.crash(standby)
		c.waitInSync(primary)
		require.Equal(t, problem.TooFewReplicas, keyRequest(c, http.MethodPut, "other").code())

		requireExpiry(c, read, onTime)
		time.Sleep(time.Until(unread.latest) + maxUsualLateness)
		require.Equal(t, problem.NotFound, c.staleRead(primary, "/v1/kv/unread").code())
	})
}

// A due key cannot be deleted, so it must be neither returned nor reported as missing. Other reads are unaffected.
func TestDeadline_FailsOnlyCoveringReadsOnFullDisks(t *testing.T) {
	t.Parallel()
	withCluster(t, clusterOptions{nodes: 2, copyOnWrite: true}, func(t *testing.T, c *cluster) {
		due := putExpiring(c, "due", 2*time.Second)
		putExpiring(c, "later", time.Hour)
		for _, n := range c.nodes {
			n.mem.SetCapacity(1)
		}
		time.Sleep(time.Until(due.latest) + store.ExpiryInterval)

		for _, addr := range []string{monitorAddress, address("app1"), address("app2")} {
			list := func(prefix string) problem.Code {
				return c.http.send(http.MethodGet, addr+"/v1/kv?prefix="+prefix, "").code()
			}
			require.Equal(t, problem.DiskFull, c.http.get(addr, due.name).code(), addr)
			require.Equal(t, problem.DiskFull, list("d"), addr)
			require.True(t, keyExists(c, addr, "later"), addr)
			require.False(t, keyExists(c, addr, "missing"), addr)
			require.Empty(t, list("l"), addr)
		}
		c.backupClient().save("")

		// The sweep resumes without a request.
		c.freeDisks()
		c.eventually("the key is deleted", func() bool {
			return c.staleRead(c.mapStatus().Primary, "/v1/kv/due").code() == problem.NotFound
		})
		requireExpiry(c, putExpiring(c, "new", time.Second), onTime)
	})
}

// The asynchronous standby restarts before it is promoted, so it depends on its own wall clock, which is far off.
func TestDeadline_SurvivesForcedFailover(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	withCluster(t, withAsyncStandbys(false), func(t *testing.T, c *cluster) {
		c.clock(asyncName).step(400 * time.Hour)
		c.addAsyncStandby(asyncName, wanLink)
		k := putExpiring(c, "session", 30*time.Second)
		c.waitAsyncCaughtUp(asyncName)

		// A linearizable read there is as current as anywhere else.
		short := putExpiring(c, "short", time.Second)
		time.Sleep(time.Until(short.latest) + onTime)
		require.False(t, keyExists(c, address(asyncName), short.name))

		for _, name := range c.nodeNames() {
			c.powerOff(name)
		}
		time.Sleep(10 * time.Second)
		c.start(asyncName)
		time.Sleep(5 * time.Second)
		c.forceFailover(asyncName)

		c.setAllLinks(memnet.Link{})
		requireExpiry(c, k, maxLateness)
	})
}

func TestDeadline_SurvivesRegistryRebuild(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	withCluster(t, twoNodes(), func(_ *testing.T, c *cluster) {
		primary, _ := c.roles()
		k := putExpiring(c, "before", 15*time.Second)
		c.loseRegistry()
		c.mustRebuild(primary, false)

		requireExpiry(c, putExpiring(c, "after", time.Second, "If-None-Match", "*"), onTime)
		requireExpiry(c, k, onTime)
	})
}
