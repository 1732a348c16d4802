package integration

import (
	"encoding/json"
	"fmt"
	"net/http"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/daemon/uiserver"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/wire"
)

// statusAt fetches the cluster status from a node, with a timeout below the client's default.
func statusAt(c *cluster, node string) (status wire.Cluster) {
	c.t.Helper()
	resp := c.http.sendWithin(3*time.Second, http.MethodGet, address(node)+wire.PathClusterStatus, "")
	require.Empty(c.t, resp.code(), "%s", resp.body)
	require.NoError(c.t, json.Unmarshal(resp.body, &status))
	return status
}

func TestStatus_ServedByNodeWithAndWithoutMonitors(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	withCluster(t, clusterOptions{nodes: 2, monitors: 3, secret: true}, func(t *testing.T, c *cluster) {
		for i := range 9 { // With ten or more maps, the nodes' polls include only the default map.
			c.createMap(fmt.Sprint("map", i))
		}
		c.waitMaps("all replicas", fullyReplicated)
		primary, standby := c.roles()
		summary := func() string {
			return uiserver.NewStatus(primary, statusAt(c, primary), uiserver.AllPermissions()).Summary
		}
		require.Equal(t, c.leader(), statusAt(c, standby).Leader)
		require.Empty(t, statusAt(c, standby).SourceNode)

		for _, name := range c.monitorNames() {
			c.crashMonitor(name)
			c.net.CutBoth(name, primary) // Connections time out instead of being refused.
		}
		require.Contains(t, summary(), "it is unknown whether a failover is possible")
		start := time.Now()
		statusAt(c, primary)
		require.Less(t, time.Since(start), time.Second, "must respond before a client tries its next address")
		require.Len(t, statusAt(c, standby).Nodes[0].Maps, 10)

		c.crash(standby)
		require.Equal(t, "10 of 10 maps have no serving primary.", summary(), "writes wait for the standby")

		c.crash(primary)
		c.start(standby)
		c.eventually("the node responds", func() bool { _, err := c.http.heartbeat(standby); return err == nil })
		require.Contains(t, statusAt(c, standby).NotJoinedReason, "since it started")
	})
}
