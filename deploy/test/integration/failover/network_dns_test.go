package failover

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/testkit/memnet"
)

// DNS fails and then the primary dies. The failover must be as fast as usual, and the old primary must rejoin.
func TestFailover_NeedsNoDNS(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	run := framework.SampledRunner(t)
	for name, resolver := range map[string]memnet.Resolver{"resolver fails": memnet.ResolverFails, "resolver times out": memnet.ResolverHangs} {
		run(name, func(t *testing.T) {
			framework.WithCluster(t, framework.Options{Nodes: 2, Monitors: 3}, func(t *testing.T, c *framework.Cluster) {
				c.Network.SetLANLatency()
				primary, standby := c.Roles()
				c.LoadTarget = framework.MonitorAt(c.Monitors.Followers()[0]) // it has never connected to the standby
				time.Sleep(3 * time.Second)
				c.Net.SetResolver(resolver)
				time.Sleep(10 * time.Second)
				pause := c.Clients.MeasurePause("p", func() {
					time.Sleep(300 * time.Millisecond)
					c.Nodes.Crash(primary)
					time.Sleep(1500 * time.Millisecond)
				})
				t.Logf("pause %s", pause)
				require.Less(t, pause, 250*time.Millisecond)
				require.Equal(t, standby, c.MapStatus().Primary)
				c.Net.SetResolver(memnet.ResolverResponds)
				c.Nodes.Start(primary)
				c.Verify()
			})
		})
	}
}
