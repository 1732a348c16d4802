package chaos

import (
	"testing"

	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/testkit/testsize"
)

// TestChaos_ChainTopology injects the faults of TestChaos into a chain, including its intermediate standbys.
func TestChaos_ChainTopology(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	framework.ForSeeds(t, 0, func(t *testing.T, seed uint64, _ framework.Options) {
		framework.WithCluster(t, framework.WithChainTopology(framework.Options{Nodes: 3 + 2*int(seed%2)}), func(t *testing.T, c *framework.Cluster) {
			c.WaitChained()
			newChaos(c, seed).run()
			c.WaitChained()
		})
	})
}
