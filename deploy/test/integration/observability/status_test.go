package observability

import (
	"encoding/json"
	"fmt"
	"net/http"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/api/uiserver"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/wire"
)

// statusAt fetches the cluster status from a node, with a timeout below the client's default.
func statusAt(c *framework.Cluster, node string) (status wire.Cluster) {
	c.T.Helper()
	resp := c.HTTP.SendWithin(3*time.Second, http.MethodGet, framework.NodeAt(node)+wire.PathClusterStatus, "")
	require.Empty(c.T, resp.Code(), "%s", resp.Body)
	require.NoError(c.T, json.Unmarshal(resp.Body, &status))
	return status
}

func TestStatus_ServedByNodeWithAndWithoutMonitors(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	framework.WithCluster(t, framework.Options{Nodes: 2, Monitors: 3, Secret: true}, func(t *testing.T, c *framework.Cluster) {
		for i := range 9 { // With ten or more maps, the nodes' polls include only the default map.
			c.Admin.CreateMap(fmt.Sprint("map", i))
		}
		c.WaitMaps("all replicas", framework.FullyReplicated)
		primary, standby := c.Roles()
		summary := func() string {
			return uiserver.NewStatus(primary, statusAt(c, primary), uiserver.AllPermissions()).Summary
		}
		require.Equal(t, c.Monitors.Leader(), statusAt(c, standby).Leader)
		require.Empty(t, statusAt(c, standby).SourceNode)

		for _, name := range c.Monitors.Names() {
			c.Monitors.Crash(name)
			c.Net.CutBoth(name, primary) // Connections time out instead of being refused.
		}
		require.Contains(t, summary(), "it is unknown whether a failover is possible")
		start := time.Now()
		statusAt(c, primary)
		require.Less(t, time.Since(start), time.Second, "must respond before a client tries its next address")
		require.Len(t, statusAt(c, standby).Nodes[0].Maps, 10)

		c.Nodes.Crash(standby)
		require.Equal(t, "10 of 10 maps have no serving primary.", summary(), "writes wait for the standby")

		c.Nodes.Crash(primary)
		c.Nodes.Start(standby)
		c.Eventually("the node responds", func() bool { _, err := c.HTTP.Heartbeat(standby); return err == nil })
		require.Contains(t, statusAt(c, standby).NotJoinedReason, "since it started")
	})
}
