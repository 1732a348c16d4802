package integration

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/testkit/memnet"
)

// DNS fails and then the primary dies. The failover must be as fast as usual, and the old primary must rejoin.
func TestFailover_NeedsNoDNS(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	run := sampledRunner(t)
	for name, resolver := range map[string]memnet.Resolver{"resolver fails": memnet.ResolverFails, "resolver times out": memnet.ResolverHangs} {
		run(name, func(t *testing.T) {
			withCluster(t, clusterOptions{nodes: 2, monitors: 3}, func(t *testing.T, c *cluster) {
				c.setLANLatency()
				primary, standby := c.roles()
				c.loadTarget = monitorAt(c.followers()[0]) // it has never connected to the standby
				time.Sleep(3 * time.Second)
				c.net.SetResolver(resolver)
				time.Sleep(10 * time.Second)
				pause := c.measurePause("p", func() {
					time.Sleep(300 * time.Millisecond)
					c.crash(primary)
					time.Sleep(1500 * time.Millisecond)
				})
				t.Logf("pause %s", pause)
				require.Less(t, pause, 250*time.Millisecond)
				require.Equal(t, standby, c.mapStatus().Primary)
				c.net.SetResolver(memnet.ResolverResponds)
				c.start(primary)
				c.verify()
			})
		})
	}
}
