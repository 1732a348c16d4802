package integration

import (
	"net/http"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	appnode "understudy.example/appnode/server"
	"understudy.example/pkg/store"
)

// All replicas stop, so only their wall clocks can measure the downtime.
func TestDeadline_CountsOutage(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	for name, before := range map[string]func(c *cluster){
		"after a periodic record": func(*cluster) { time.Sleep(store.ExpiryInterval + time.Second) },
		"after a step forward": func(c *cluster) {
			c.stepWallClocks(year)
			time.Sleep(1100 * time.Millisecond)
		},
		"after a step backward": func(c *cluster) {
			c.stepWallClocks(-year)
			time.Sleep(1100 * time.Millisecond)
		},
		// Steps of less than a second are not saved.
		"after a small step forward":  func(c *cluster) { c.stepWallClocks(990 * time.Millisecond) },
		"after a small step backward": func(c *cluster) { c.stepWallClocks(-990 * time.Millisecond) },
	} {
		t.Run(name, func(t *testing.T) {
			withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
				c.clock("app2").step(-3 * time.Hour)
				long := putExpiring(c, "long", 14*time.Second)
				short := putExpiring(c, "short", 2*time.Second)
				before(c)

				causeOutage(c, 5*time.Second, nil)
				require.False(t, keyExists(c, monitorAddress, short.name))
				requireExpiry(c, long, maxLateness)
			})
		})
	}
}

// Either node may take over after an outage, so each must save its offset before a deadline is acknowledged, and keep it
// when a snapshot replaces its journal.
func TestDeadline_CountsOutageOnEachNode(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	for name, tc := range map[string]struct{ standbyTakesOver, snapshot bool }{
		"primary":                  {},
		"standby":                  {standbyTakesOver: true},
		"standby after a snapshot": {standbyTakesOver: true, snapshot: true},
	} {
		t.Run(name, func(t *testing.T) {
			withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
				successor, standby := c.roles()
				if tc.standbyTakesOver {
					successor = standby
				}
				c.opts.node = func(name string, o *appnode.Options) {
					if name != successor {
						o.Priority = 0
					}
				}

				k := putExpiring(c, "session", 10*time.Second)
				if tc.snapshot {
					c.freeze(standby)
					leaveBehind(c)
					time.Sleep(time.Second)
					c.net.Reset("app1", "app2")
					c.unfreeze(standby)
					c.waitReplicas()
				}

				causeOutage(c, 4*time.Second, nil)
				require.Equal(t, successor, c.mapStatus().Primary)
				requireExpiry(c, k, maxLateness)
			})
		})
	}
}

// Without a battery-backed clock, the machines start in the past and learn the time later. The first outage is not
// counted, and neither is the correction.
func TestDeadline_IsLateWithoutRTC(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
		const downtime = 6 * time.Second
		k := putExpiring(c, "session", 30*time.Second)
		time.Sleep(store.ExpiryInterval + time.Second)

		causeOutage(c, downtime, func() { c.stepWallClocks(-25 * year) })
		time.Sleep(2 * time.Second)
		c.stepWallClocks(25 * year)
		time.Sleep(2 * time.Second)
		causeOutage(c, downtime, nil)

		// The clock resumed from the periodic record, which was a second old.
		require.Greater(t, requireExpiry(c, k, time.Second+downtime+maxLateness), downtime)
	})
}

// This is the one case in which keys expire early. It must not age idempotency keys, or affect later deadlines.
func TestDeadline_TrustsWallClocksAfterOutage(t *testing.T) {
	t.Parallel()
	withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
		increment := func() string {
			return string(c.http.send(http.MethodPost, monitorAddress+"/v1/kv/n?increment=1", "", "Idempotency-Key", "once").body)
		}
		k := putExpiring(c, "session", time.Hour)
		require.Equal(t, "1", increment())

		causeOutage(c, time.Second, func() { c.stepWallClocks(10 * year) })
		require.False(t, keyExists(c, monitorAddress, k.name))
		require.Positive(t, c.logs.count("counting the downtime toward the TTLs of keys"))
		require.Equal(t, "1", increment())

		c.stepWallClocks(-10 * year)
		requireExpiry(c, putExpiring(c, "later", time.Second), onTime)
	})
}

// One node restarts with a wall clock that is far ahead, while the other keeps running and has the correct expiry clock.
func TestDeadline_IgnoresWallClockOfRestartedNode(t *testing.T) {
	t.Parallel()
	for _, role := range []string{"primary", "standby"} {
		t.Run(role, func(t *testing.T) {
			withCluster(t, twoNodes(), func(_ *testing.T, c *cluster) {
				name, standby := c.roles()
				if role == "standby" {
					name = standby
				}
				k := putExpiring(c, "session", 4*time.Second)

				c.crash(name)
				c.clock(name).step(year)
				c.start(name)
				time.Sleep(time.Second)
				c.waitReplicas()

				makePrimary(c, name)
				requireExpiry(c, k, onTime)
			})
		})
	}
}

// The standby's clock runs at another rate. The periodic records must keep the difference from accumulating, so the
// error is at most 1% of the time since the last of them.
func TestDeadline_BoundsClockDrift(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	for name, drift := range map[string]float64{"fast standby": 0.01, "slow standby": -0.01} {
		t.Run(name, func(t *testing.T) {
			withCluster(t, twoNodes(), func(_ *testing.T, c *cluster) {
				const ttl, remaining = 40 * time.Second, 2 * time.Second
				const maxError = (store.ExpiryInterval + remaining) / 100

				_, standby := c.roles()
				c.clock(standby).setDrift(drift)
				k := putExpiring(c, "session", ttl)
				time.Sleep(ttl - remaining)

				crashPrimary(c)
				requireExpiry(c, k.shifted(-maxError), 2*maxError)
			})
		})
	}
}

// A map without deadlines has no periodic records, so its standby's clock drifts until the next key gets a TTL. A fast
// standby must also not hide that key from reads.
func TestDeadline_CorrectsDriftOfIdleMap(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
		const ttl = 4 * time.Second
		_, standby := c.roles()
		c.clock(standby).setDrift(0.01)
		putExpiring(c, "first", time.Second)
		time.Sleep(30 * time.Second)

		read := putExpiring(c, "read", 2*time.Second)
		time.Sleep(time.Until(read.earliest) - onTime)
		if !keyExists(c, address(standby), read.name) {
			require.False(t, time.Now().Before(read.earliest), "the standby hid the key")
		}
		time.Sleep(30 * time.Second)

		k := putExpiring(c, "session", ttl)
		crashPrimary(c)
		requireExpiry(c, k.shifted(-ttl/100), ttl/100)
	})
}

// The whole cluster runs on a laptop. Timers do not count the time for which it is suspended, but deadlines do.
func TestDeadline_CountsSuspend(t *testing.T) {
	t.Parallel()
	withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
		short := putExpiring(c, "short", time.Minute)
		long := putExpiring(c, "long", time.Hour+2*time.Second)
		for _, name := range c.nodeNames() {
			c.clock(name).suspend(time.Hour)
		}

		require.False(t, keyExists(c, monitorAddress, short.name))
		requireExpiry(c, long.shifted(-time.Hour), onTime)
	})
}
