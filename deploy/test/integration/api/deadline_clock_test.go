package api

import (
	"net/http"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	appnode "understudy.example/appnode/server"
	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/store"
)

// All replicas stop, so only their wall clocks can measure the downtime.
func TestDeadline_CountsOutage(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	for name, before := range map[string]func(c *framework.Cluster){
		"after a periodic record": func(*framework.Cluster) { time.Sleep(store.ExpiryInterval + time.Second) },
		"after a step forward": func(c *framework.Cluster) {
			c.StepWallClocks(framework.Year)
			time.Sleep(1100 * time.Millisecond)
		},
		"after a step backward": func(c *framework.Cluster) {
			c.StepWallClocks(-framework.Year)
			time.Sleep(1100 * time.Millisecond)
		},
		// Steps of less than a second are not saved.
		"after a small step forward":  func(c *framework.Cluster) { c.StepWallClocks(990 * time.Millisecond) },
		"after a small step backward": func(c *framework.Cluster) { c.StepWallClocks(-990 * time.Millisecond) },
	} {
		t.Run(name, func(t *testing.T) {
			framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
				c.Clock("app2").Step(-3 * time.Hour)
				long := putExpiring(c, "long", 14*time.Second)
				short := putExpiring(c, "short", 2*time.Second)
				before(c)

				c.CauseOutage(5*time.Second, nil)
				require.False(t, keyExists(c, framework.MonitorAddress, short.Name))
				requireExpiry(c, long, framework.MaxLateness)
			})
		})
	}
}

// Either node may take over after an outage, so each must save its offset before a deadline is acknowledged, and keep it
// when a snapshot replaces its journal.
func TestDeadline_CountsOutageOnEachNode(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	for name, tc := range map[string]struct{ standbyTakesOver, snapshot bool }{
		"primary":                  {},
		"standby":                  {standbyTakesOver: true},
		"standby after a snapshot": {standbyTakesOver: true, snapshot: true},
	} {
		t.Run(name, func(t *testing.T) {
			framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
				successor, standby := c.Roles()
				if tc.standbyTakesOver {
					successor = standby
				}
				c.Opts.Node = func(name string, o *appnode.Options) {
					if name != successor {
						o.Priority = 0
					}
				}

				k := putExpiring(c, "session", 10*time.Second)
				if tc.snapshot {
					c.Freeze(standby)
					leaveBehind(c)
					time.Sleep(time.Second)
					c.Net.Reset("app1", "app2")
					c.Unfreeze(standby)
					c.WaitReplicas()
				}

				c.CauseOutage(4*time.Second, nil)
				require.Equal(t, successor, c.MapStatus().Primary)
				requireExpiry(c, k, framework.MaxLateness)
			})
		})
	}
}

// Without a battery-backed clock, the machines start in the past and learn the time later. The first outage is not
// counted, and neither is the correction.
func TestDeadline_IsLateWithoutRTC(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		const downtime = 6 * time.Second
		k := putExpiring(c, "session", 30*time.Second)
		time.Sleep(store.ExpiryInterval + time.Second)

		c.CauseOutage(downtime, func() { c.StepWallClocks(-25 * framework.Year) })
		time.Sleep(2 * time.Second)
		c.StepWallClocks(25 * framework.Year)
		time.Sleep(2 * time.Second)
		c.CauseOutage(downtime, nil)

		// The clock resumed from the periodic record, which was a second old.
		require.Greater(t, requireExpiry(c, k, time.Second+downtime+framework.MaxLateness), downtime)
	})
}

// This is the one case in which keys expire early. It must not age idempotency keys, or affect later deadlines.
func TestDeadline_TrustsWallClocksAfterOutage(t *testing.T) {
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		increment := func() string {
			return string(c.HTTP.Send(http.MethodPost, framework.MonitorAddress+"/v1/kv/n?increment=1", "", "Idempotency-Key", "once").Body)
		}
		k := putExpiring(c, "session", time.Hour)
		require.Equal(t, "1", increment())

		c.CauseOutage(time.Second, func() { c.StepWallClocks(10 * framework.Year) })
		require.False(t, keyExists(c, framework.MonitorAddress, k.Name))
		require.Positive(t, c.Logs.Count("counting the downtime toward the TTLs of keys"))
		require.Equal(t, "1", increment())

		c.StepWallClocks(-10 * framework.Year)
		requireExpiry(c, putExpiring(c, "later", time.Second), framework.OnTime)
	})
}

// One node restarts with a wall clock that is far ahead, while the other keeps running and has the correct expiry clock.
func TestDeadline_IgnoresWallClockOfRestartedNode(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	for _, role := range []string{"primary", "standby"} {
		t.Run(role, func(t *testing.T) {
			framework.WithCluster(t, framework.TwoNodes(), func(_ *testing.T, c *framework.Cluster) {
				name, standby := c.Roles()
				if role == "standby" {
					name = standby
				}
				k := putExpiring(c, "session", 4*time.Second)

				c.Nodes.Crash(name)
				c.Clock(name).Step(framework.Year)
				c.Nodes.Start(name)
				time.Sleep(time.Second)
				c.WaitReplicas()

				makePrimary(c, name)
				requireExpiry(c, k, framework.OnTime)
			})
		})
	}
}

// The standby's clock runs at another rate. The periodic records must keep the difference from accumulating, so the
// error is at most 1% of the time since the last of them.
func TestDeadline_BoundsClockDrift(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	for name, drift := range map[string]float64{"fast standby": 0.01, "slow standby": -0.01} {
		t.Run(name, func(t *testing.T) {
			framework.WithCluster(t, framework.TwoNodes(), func(_ *testing.T, c *framework.Cluster) {
				const ttl, remaining = 40 * time.Second, 2 * time.Second
				const maxError = (store.ExpiryInterval + remaining) / 100

				_, standby := c.Roles()
				c.Clock(standby).SetDrift(drift)
				k := putExpiring(c, "session", ttl)
				time.Sleep(ttl - remaining)

				crashPrimary(c)
				requireExpiry(c, k.Shifted(-maxError), 2*maxError)
			})
		})
	}
}

// A map without deadlines has no periodic records, so its standby's clock drifts until the next key gets a TTL. A fast
// standby must also not hide that key from reads.
func TestDeadline_CorrectsDriftOfIdleMap(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		const ttl = 4 * time.Second
		_, standby := c.Roles()
		c.Clock(standby).SetDrift(0.01)
		putExpiring(c, "first", time.Second)
		time.Sleep(30 * time.Second)

		read := putExpiring(c, "read", 2*time.Second)
		time.Sleep(time.Until(read.Earliest) - framework.OnTime)
		if !keyExists(c, framework.NodeAt(standby), read.Name) {
			require.False(t, time.Now().Before(read.Earliest), "the standby hid the key")
		}
		time.Sleep(30 * time.Second)

		k := putExpiring(c, "session", ttl)
		crashPrimary(c)
		requireExpiry(c, k.Shifted(-ttl/100), ttl/100)
	})
}

// The whole cluster runs on a laptop. Timers do not count the time for which it is suspended, but deadlines do.
func TestDeadline_CountsSuspend(t *testing.T) {
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		short := putExpiring(c, "short", time.Minute)
		long := putExpiring(c, "long", time.Hour+2*time.Second)
		for _, name := range c.Nodes.Names() {
			c.Clock(name).Suspend(time.Hour)
		}

		require.False(t, keyExists(c, framework.MonitorAddress, short.Name))
		requireExpiry(c, long.Shifted(-time.Hour), framework.OnTime)
	})
}
