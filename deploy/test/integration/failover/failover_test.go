package failover

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/problem"
)

func TestFailover_PromotesStandbyAfterCrash(t *testing.T) {
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		primary, standby := c.Roles()
		require.Equal(t, "app1", primary, "the lowest name is the first primary")
		c.Clients.MustPut("before", "1")

		c.Nodes.Crash(primary)
		c.WaitInSync(standby)
		require.Equal(t, "1", string(c.HTTP.Get(framework.MonitorAddress, "before").Body))
		c.Clients.MustPut("between", "2")

		c.Nodes.Start(primary)
		m := c.WaitInSync(c.Nodes.Names()...)
		require.Equal(t, standby, m.Primary, "the old primary returns as standby")
		require.EqualValues(t, 2, m.Epoch)
		c.Clients.MustPut("after", "3")
		c.Verify()
	})
}

// A frozen primary is replaced and then resumes with clients still connected. It must not acknowledge writes itself or
// serve stale reads.
func TestFailover_FencesFrozenPrimary(t *testing.T) {
	t.Parallel()
	for _, nodes := range []int{2, 3} {
		framework.WithCluster(t, framework.Options{Nodes: nodes}, func(t *testing.T, c *framework.Cluster) {
			c.Network.SetLANLatency()
			primary, _ := c.Roles()
			l := c.Clients.StartLoad("load", 4) // also reads from the frozen node
			time.Sleep(500 * time.Millisecond)
			waiting := make(chan problem.Code, 1)
			c.Freeze(primary)
			go func() { waiting <- c.Clients.Put(framework.NodeAt(primary), "sent-while-frozen", "v") }()
			c.Eventually("a new primary", func() bool { m := c.MapStatus(); return m.Serving && m.Primary != primary })
			time.Sleep(time.Second)
			c.Unfreeze(primary)
			require.Empty(t, <-waiting, "the new primary should apply the write")
			c.WaitInSync(c.Nodes.Names()...)
			l.Stop()
			c.Verify()
			require.EqualValues(t, 2, c.MapStatus().Epoch)
		})
	}
}

// Checks the guaranteed write pauses with default settings and 0.2 ms network latency.
func TestFailover_BoundsWritePause(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	for _, test := range []struct {
		name     string
		inject   func(c *framework.Cluster, primary, standby string)
		maxPause time.Duration
	}{
		{"crashed primary", func(c *framework.Cluster, primary, _ string) { c.Nodes.Crash(primary) }, 250 * time.Millisecond},
		{"powered-off primary", func(c *framework.Cluster, primary, _ string) { c.Nodes.PowerOff(primary) }, time.Second},
		{"frozen primary", func(c *framework.Cluster, primary, _ string) { c.Freeze(primary) }, time.Second},
		{"crashed standby", func(c *framework.Cluster, _, standby string) { c.Nodes.Crash(standby) }, 150 * time.Millisecond},
		{"powered-off standby", func(c *framework.Cluster, _, standby string) { c.Nodes.PowerOff(standby) }, 700 * time.Millisecond},
		{"frozen standby", func(c *framework.Cluster, _, standby string) { c.Freeze(standby) }, 700 * time.Millisecond},
	} {
		t.Run(test.name, func(t *testing.T) {
			framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
				c.Network.SetLANLatency()
				primary, standby := c.Roles()
				pause := c.Clients.MeasurePause("p", func() {
					time.Sleep(300 * time.Millisecond)
					test.inject(c, primary, standby)
					time.Sleep(1500 * time.Millisecond)
				})
				t.Logf("pause %s", pause)
				require.Less(t, pause, test.maxPause)
				c.Revive(primary)
				c.Revive(standby)
				c.Verify()
			})
		})
	}
}
