package operations

import (
	"encoding/json"
	"net/http"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

// A spare has no replica and a removed node's replica is outdated, so neither may serve reads locally.
func TestStaleRead_OnlyMembersServeLocally(t *testing.T) {
	t.Parallel()
	framework.WithSpares(t, 3, 2, func(t *testing.T, c *framework.Cluster) {
		requireVisible := func(name, key string) {
			t.Helper()
			s, err := c.HTTP.Replica(name)
			require.NoError(t, err)
			require.Contains(t, s.Values, key, "%s should forward to the primary", name)
		}
		spare, leavingNode := c.MapStatus().Spares[0], c.Standbys()[0]
		requireVisible(spare, "first")
		resp := c.HTTP.Send(http.MethodGet, framework.MonitorAddress+"/v1/state?from="+spare, "")
		require.Equal(t, problem.NotPrimary, resp.Code(), "%s", resp.Body)
		require.ErrorContains(t, resp.Failure(), spare+" has no replica of map default")

		require.Equal(t, http.StatusOK, c.Admin.RemoveNode(leavingNode).Status)
		c.Eventually("the spare replaces the removed node", func() bool {
			m := c.MapStatus()
			return len(m.InSync) == 2 && slices.Contains(m.InSync, spare) && !slices.Contains(m.Members, leavingNode)
		})
		c.Clients.MustPut("second", "v")
		requireVisible(leavingNode, "second")
		c.Nodes.Crash(spare)
		c.WaitInSync(c.MapStatus().Primary)
		resp = c.HTTP.Send(http.MethodGet, framework.MonitorAddress+"/v1/state?from=standby", "")
		require.Equal(t, problem.NoPrimary, resp.Code(), "%s", resp.Body)
		require.ErrorContains(t, resp.Failure(), "no standby is reachable")
	})
}

// Without the node, fewer than min-replicas replicas would be in sync and every write would be rejected.
func TestMaintenance_RejectedIfWritesWouldStop(t *testing.T) {
	t.Parallel()
	o := framework.TwoNodes()
	o.Settings = func(s *protocol.Settings) { s.MinReplicas = 2 }
	framework.WithCluster(t, o, func(t *testing.T, c *framework.Cluster) {
		for _, name := range c.Nodes.Names() {
			path := "/v1/nodes/" + name + "/maintenance"
			resp := c.Admin.Send(http.MethodPut, path, `{"on":true}`)
			require.Equal(t, problem.BadRequest, resp.Code(), "%s", resp.Body)
			require.ErrorContains(t, resp.Failure(), "without "+name+", all writes to map default would be rejected")
		}
		c.Clients.MustPut("before", "1")
		primary, standby := c.Roles()
		c.Admin.MustSend(http.MethodPut, "/v1/nodes/"+standby+"/maintenance?force=true", `{"on":true}`)
		c.WaitInSync(primary)
		require.Equal(t, problem.TooFewReplicas, c.HTTP.Put(framework.MonitorAddress, "meanwhile", "1").Code())
		c.Admin.SetMaintenance(standby, false)
		c.WaitReplicas()
		c.Clients.MustPut("after", "1")
	})
}

// Every monitor returns the leader's explanation.
func TestExplain_FollowerReturnsLeaderResult(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithCluster(t, framework.ThreeMonitors(), func(t *testing.T, c *framework.Cluster) {
		for _, name := range c.Monitors.Names() {
			resp := c.HTTP.Send(http.MethodGet, framework.MonitorAt(name)+"/v1/explain", "")
			require.Empty(t, resp.Code(), "%s", resp.Body)
			var x wire.Explain
			require.NoError(t, json.Unmarshal(resp.Body, &x))
			require.True(t, x.IsLeader, name)
			require.Equal(t, "steady", x.Maps[0].Rule, name)
		}
	})
}

// A node that the monitors reject is not ready and reports the reason.
func TestReadiness_ReportsRejectionReason(t *testing.T) {
	t.Parallel()
	framework.WithSpares(t, 3, 2, func(t *testing.T, c *framework.Cluster) {
		spare := c.MapStatus().Spares[0]
		ready := func() framework.Response { return c.HTTP.Send(http.MethodGet, framework.NodeAt(spare)+"/readyz", "") }
		require.Equal(t, http.StatusOK, ready().Status)
		require.Equal(t, http.StatusOK, c.Admin.RemoveNode(spare).Status)
		c.Nodes.Crash(spare)
		c.Eventually("the node is unregistered", func() bool { return len(c.HTTP.Cluster().Nodes) == 2 })
		c.Nodes.Start(spare)
		time.Sleep(time.Second)
		resp := ready()
		require.Equal(t, http.StatusServiceUnavailable, resp.Status)
		require.Contains(t, string(resp.Body),
			"the monitors reject this node: the data directory of "+spare+
				" was removed from the cluster: start it with an empty one to have it join again")
	})
}

// A replication factor above the node count is accepted with a warning.
func TestConfig_WarnsIfTooFewNodes(t *testing.T) {
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		warning := func(patch string) string {
			resp := c.Admin.Send(http.MethodPatch, "/v1/config", patch)
			require.Empty(t, resp.Code(), "%s", resp.Body)
			var set struct{ Warning string }
			require.NoError(t, json.Unmarshal(resp.Body, &set))
			return set.Warning
		}
		require.Equal(t, "replication-factor is 9, but the node count is 2: start more nodes", warning(`{"replication_factor":9}`))
		require.Empty(t, warning(`{"replication_factor":2}`))
	})
}
