package integration

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
)

func TestFailover_PromotesStandbyAfterCrash(t *testing.T) {
	t.Parallel()
	withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
		primary, standby := c.roles()
		require.Equal(t, "app1", primary, "the lowest name is the first primary")
		c.mustPut("before", "1")

		c.crash(primary)
		c.waitInSync(standby)
		require.Equal(t, "1", string(c.http.get(monitorAddress, "before").body))
		c.mustPut("between", "2")

		c.start(primary)
		m := c.waitInSync(c.nodeNames()...)
		require.Equal(t, standby, m.Primary, "the old primary returns as standby")
		require.EqualValues(t, 2, m.Epoch)
		c.mustPut("after", "3")
		c.verify()
	})
}

// A frozen primary is replaced and then resumes with clients still connected. It must not acknowledge writes itself or
// serve stale reads.
func TestFailover_FencesFrozenPrimary(t *testing.T) {
	t.Parallel()
	for _, nodes := range []int{2, 3} {
		withCluster(t, clusterOptions{nodes: nodes}, func(t *testing.T, c *cluster) {
			c.setLANLatency()
			primary, _ := c.roles()
			l := c.startLoad("load", 4) // also reads from the frozen node
			time.Sleep(500 * time.Millisecond)
			waiting := make(chan problem.Code, 1)
			c.freeze(primary)
			go func() { waiting <- c.put(address(primary), "sent-while-frozen", "v") }()
			c.eventually("a new primary", func() bool { m := c.mapStatus(); return m.Serving && m.Primary != primary })
			time.Sleep(time.Second)
			c.unfreeze(primary)
			require.Empty(t, <-waiting, "the new primary should apply the write")
			c.waitInSync(c.nodeNames()...)
			l.stop()
			c.verify()
			require.EqualValues(t, 2, c.mapStatus().Epoch)
		})
	}
}

// Checks the guaranteed write pauses with default settings and 0.2 ms network latency.
func TestFailover_BoundsWritePause(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	for _, test := range []struct {
		name     string
		inject   func(c *cluster, primary, standby string)
		maxPause time.Duration
	}{
		{"crashed primary", func(c *cluster, primary, _ string) { c.crash(primary) }, 250 * time.Millisecond},
		{"powered-off primary", func(c *cluster, primary, _ string) { c.powerOff(primary) }, time.Second},
		{"frozen primary", func(c *cluster, primary, _ string) { c.freeze(primary) }, time.Second},
		{"crashed standby", func(c *cluster, _, standby string) { c.crash(standby) }, 150 * time.Millisecond},
		{"powered-off standby", func(c *cluster, _, standby string) { c.powerOff(standby) }, 700 * time.Millisecond},
		{"frozen standby", func(c *cluster, _, standby string) { c.freeze(standby) }, 700 * time.Millisecond},
	} {
		t.Run(test.name, func(t *testing.T) {
			withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
				c.setLANLatency()
				primary, standby := c.roles()
				pause := c.measurePause("p", func() {
					time.Sleep(300 * time.Millisecond)
					test.inject(c, primary, standby)
					time.Sleep(1500 * time.Millisecond)
				})
				t.Logf("pause %s", pause)
				require.Less(t, pause, test.maxPause)
				c.revive(primary)
				c.revive(standby)
				c.verify()
			})
		})
	}
}
