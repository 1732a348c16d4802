package integration

import (
	"testing"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/testkit/testsize"
)

// withChainTopology returns o with the chain topology, in which standbys replicate from one another.
func withChainTopology(o clusterOptions) clusterOptions {
	baseSettings := o.settings
	o.settings = func(s *protocol.Settings) {
		if baseSettings != nil {
			baseSettings(s)
		}
		s.Topology = protocol.Chain
	}
	return o
}

// waitChained waits until every in-sync standby except the first replicates from another standby.
func waitChained(c *cluster) {
	c.t.Helper()
	c.eventually("the chain forms", func() bool {
		status, relayed := c.http.cluster(), 0
		if len(status.Maps) != 1 {
			return false
		}
		for _, n := range status.Nodes {
			for _, m := range n.Maps {
				if m.Upstream != "" && m.Upstream != status.Maps[0].Primary {
					relayed++
				}
			}
		}
		return relayed == len(status.Maps[0].InSync)-2
	})
}

// TestChaos_ChainTopology injects the faults of TestChaos into a chain, including its intermediate standbys.
func TestChaos_ChainTopology(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	forSeeds(t, 0, func(t *testing.T, seed uint64, _ clusterOptions) {
		withCluster(t, withChainTopology(clusterOptions{nodes: 3 + 2*int(seed%2)}), func(t *testing.T, c *cluster) {
			waitChained(c)
			newChaos(c, seed).run()
			waitChained(c)
		})
	})
}
