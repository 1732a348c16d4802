package failover

import (
	"net/http"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/transport/wire"
)

const offersSuspended = "offers suspended after a failover"

func TestOffers_AreSuspendedOnlyByUnplannedFailovers(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()

	for name, test := range map[string]struct {
		suspends bool
		act      func(c *framework.Cluster, primary, standby string)
	}{
		"switchover":      {false, func(c *framework.Cluster, _, _ string) { c.Admin.Switchover() }},
		"rolling restart": {false, framework.RollingRestart},
		"clean restart of both": {false, func(c *framework.Cluster, primary, standby string) {
			c.Terminate(standby)
			c.Terminate(primary)
			time.Sleep(time.Second)
			c.Nodes.Start(standby)
			c.Nodes.Start(primary)
		}},
		"clean restart of all, primary last": {false, func(c *framework.Cluster, primary, standby string) {
			c.Monitors.RestartAll(func(string) {
				c.Terminate(primary)
				c.Terminate(standby)
			})
			c.Nodes.Start(standby)
			c.WaitInSync(standby)
			c.Nodes.Start(primary)
		}},
		"crash": {true, func(c *framework.Cluster, primary, standby string) {
			c.Nodes.Crash(primary)
			c.WaitInSync(standby)
			c.Nodes.Start(primary)
		}},
		"crash noticed only after the restart": {true, func(c *framework.Cluster, primary, _ string) {
			c.Monitors.RestartAll(func(string) {
				c.Nodes.Crash(primary)
				c.Nodes.Start(primary)
			})
		}},
		"crash after the standby's clean restart": {true, func(c *framework.Cluster, primary, standby string) {
			c.Terminate(standby)
			c.Nodes.Start(standby)
			time.Sleep(time.Second)
			c.WaitInSync(primary, standby)
			c.Nodes.Crash(primary)
			c.WaitInSync(standby)
			c.Nodes.Start(primary)
		}},
		"hang": {true, func(c *framework.Cluster, primary, _ string) { c.FreezeFor(primary, 3*time.Second) }},
	} {
		t.Run(name, func(t *testing.T) {
			framework.WithCluster(t, framework.Options{Nodes: 2}, func(t *testing.T, c *framework.Cluster) {
				time.Sleep(framework.LevelPropagationTime)
				primary, standby := c.Roles()
				epoch := c.MapStatus().Epoch

				test.act(c, primary, standby)
				c.WaitMaps("a new epoch", func(m wire.MapStatus) bool { return m.Epoch > epoch && m.Serving })
				c.WaitInSync(primary, standby)
				require.Equal(t, test.suspends, c.Logs.Count(offersSuspended) > 0)
			})
		})
	}
}

func TestOffers_CanBeDisabled(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()

	framework.WithCluster(t, framework.Options{Nodes: 2}, func(t *testing.T, c *framework.Cluster) {
		time.Sleep(framework.LevelPropagationTime)
		c.Admin.MustSend(http.MethodPatch, wire.PathConfig, `{"offers_disabled":true}`)
		require.True(t, c.HTTP.Cluster().Settings.OffersDisabled)

		c.Admin.MustSend(http.MethodPatch, wire.PathConfig, `{"offers_disabled":false}`)
		require.False(t, c.HTTP.Cluster().Settings.OffersDisabled)
	})
}
