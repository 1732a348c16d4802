package failover

import (
	"net/http"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

// Each case replaces the primary. A switchover then returns the role to it, and the status shows whether it declines offers.
func TestOffers_AreDeclinedOnlyAfterOwnCrash(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()

	replaceBy := func(stop func(framework.Nodes, string)) func(*framework.Cluster, string, string) {
		return func(c *framework.Cluster, primary, standby string) {
			stop(c.Nodes, primary)
			c.WaitInSync(standby)
			require.Equal(c.T, protocol.DeclineNoStandby, declineReason(c, standby))
			c.Nodes.Start(primary)
		}
	}

	for name, test := range map[string]struct {
		want protocol.DeclineReason
		act  func(c *framework.Cluster, primary, standby string)
	}{
		"switchover":      {"", func(c *framework.Cluster, _, _ string) { c.Admin.Switchover() }},
		"rolling restart": {"", framework.RollingRestart},
		"hang":            {"", func(c *framework.Cluster, primary, _ string) { c.FreezeFor(primary, 3*time.Second) }},
		"power loss":      {"", replaceBy(framework.Nodes.PowerOff)},
		"crash":           {protocol.DeclineRecentCrash, replaceBy(framework.Nodes.Crash)},
	} {
		t.Run(name, func(t *testing.T) {
			framework.WithCluster(t, framework.Options{Nodes: 2}, func(t *testing.T, c *framework.Cluster) {
				primary, standby := c.Roles()
				epoch := c.MapStatus().Epoch

				test.act(c, primary, standby)
				c.WaitMaps("a new epoch", func(m wire.MapStatus) bool { return m.Epoch > epoch && m.Serving })
				c.WaitInSync(primary, standby)
				if c.MapStatus().Primary == standby {
					require.Empty(t, declineReason(c, standby))
					c.Admin.Switchover()
					c.WaitInSync(primary, standby)
				}
				require.Equal(t, test.want, declineReason(c, primary))
			})
		})
	}
}

// declineReason returns why a node declines offers, once its next reports have arrived.
func declineReason(c *framework.Cluster, node string) protocol.DeclineReason {
	time.Sleep(2 * time.Second)
	nodes := c.HTTP.Cluster().Nodes
	return nodes[slices.IndexFunc(nodes, func(n wire.NodeStatus) bool { return n.Name == node })].Maps[0].OffersDeclined.Reason
}

func TestOffers_CanBeDisabled(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()

	framework.WithCluster(t, framework.Options{Nodes: 2}, func(t *testing.T, c *framework.Cluster) {
		time.Sleep(framework.LevelPropagationTime)
		c.Admin.MustSend(http.MethodPatch, wire.PathConfig, `{"offers_disabled":true}`)
		require.True(t, c.HTTP.Cluster().Settings.OffersDisabled)
		require.Equal(t, protocol.DeclineDisabled, declineReason(c, c.MapStatus().Primary))

		c.Admin.MustSend(http.MethodPatch, wire.PathConfig, `{"offers_disabled":false}`)
		require.False(t, c.HTTP.Cluster().Settings.OffersDisabled)
	})
}
