package integration

import (
	"encoding/json"
	"net/http"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

// A spare has no replica and a removed node's replica is outdated, so neither may serve reads locally.
func TestStaleRead_OnlyMembersServeLocally(t *testing.T) {
	t.Parallel()
	withSpares(t, 3, 2, func(t *testing.T, c *cluster) {
		requireVisible := func(name, key string) {
			t.Helper()
			s, err := c.http.replica(name)
			require.NoError(t, err)
			require.Contains(t, s.values, key, "%s should forward to the primary", name)
		}
		spare, leavingNode := c.mapStatus().Spares[0], c.standbys()[0]
		requireVisible(spare, "first")
		resp := c.http.send(http.MethodGet, monitorAddress+"/v1/state?from="+spare, "")
		require.Equal(t, problem.NotPrimary, resp.code(), "%s", resp.body)
		require.ErrorContains(t, resp.failure(), spare+" has no replica of map default")

		require.Equal(t, http.StatusOK, c.remove(leavingNode).status)
		c.eventually("the spare replaces the removed node", func() bool {
			m := c.mapStatus()
			return len(m.InSync) == 2 && slices.Contains(m.InSync, spare) && !slices.Contains(m.Members, leavingNode)
		})
		c.mustPut("second", "v")
		requireVisible(leavingNode, "second")
		c.crash(spare)
		c.waitInSync(c.mapStatus().Primary)
		resp = c.http.send(http.MethodGet, monitorAddress+"/v1/state?from=standby", "")
		require.Equal(t, problem.NoPrimary, resp.code(), "%s", resp.body)
		require.ErrorContains(t, resp.failure(), "no standby is reachable")
	})
}

// Without the node, fewer than min-replicas replicas would be in sync and every write would be rejected.
func TestMaintenance_RejectedIfWritesWouldStop(t *testing.T) {
	t.Parallel()
	o := twoNodes()
	o.settings = func(s *protocol.Settings) { s.MinReplicas = 2 }
	withCluster(t, o, func(t *testing.T, c *cluster) {
		for _, name := range c.nodeNames() {
			path := "/v1/nodes/" + name + "/maintenance"
			resp := c.admin(http.MethodPut, path, `{"on":true}`)
			require.Equal(t, problem.BadRequest, resp.code(), "%s", resp.body)
			require.ErrorContains(t, resp.failure(), "without "+name+", all writes to map default would be rejected")
		}
		c.mustPut("before", "1")
		primary, standby := c.roles()
		c.mustAdmin(http.MethodPut, "/v1/nodes/"+standby+"/maintenance?force=true", `{"on":true}`)
		c.waitInSync(primary)
		require.Equal(t, problem.TooFewReplicas, c.http.put(monitorAddress, "meanwhile", "1").code())
		c.setMaintenance(standby, false)
		c.waitReplicas()
		c.mustPut("after", "1")
	})
}

// Every monitor returns the leader's explanation.
func TestExplain_FollowerReturnsLeaderResult(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	withCluster(t, threeMonitors(), func(t *testing.T, c *cluster) {
		for _, name := range c.monitorNames() {
			resp := c.http.send(http.MethodGet, monitorAt(name)+"/v1/explain", "")
			require.Empty(t, resp.code(), "%s", resp.body)
			var x wire.Explain
			require.NoError(t, json.Unmarshal(resp.body, &x))
			require.True(t, x.IsLeader, name)
			require.Equal(t, "steady", x.Maps[0].Rule, name)
		}
	})
}

// A node that the monitors reject is not ready and reports the reason.
func TestReadiness_ReportsRejectionReason(t *testing.T) {
	t.Parallel()
	withSpares(t, 3, 2, func(t *testing.T, c *cluster) {
		spare := c.mapStatus().Spares[0]
		ready := func() response { return c.http.send(http.MethodGet, address(spare)+"/readyz", "") }
		require.Equal(t, http.StatusOK, ready().status)
		require.Equal(t, http.StatusOK, c.remove(spare).status)
		c.crash(spare)
		c.eventually("the node is unregistered", func() bool { return len(c.http.cluster().Nodes) == 2 })
		c.start(spare)
		time.Sleep(time.Second)
		resp := ready()
		require.Equal(t, http.StatusServiceUnavailable, resp.status)
		require.Contains(t, string(resp.body),
			"the monitors reject this node: the data directory of "+spare+
				" was removed from the cluster: start it with an empty one to have it join again")
	})
}

// A replication factor above the node count is accepted with a warning.
func TestConfig_WarnsIfTooFewNodes(t *testing.T) {
	t.Parallel()
	withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
		warning := func(patch string) string {
			resp := c.admin(http.MethodPatch, "/v1/config", patch)
			require.Empty(t, resp.code(), "%s", resp.body)
			var set struct{ Warning string }
			require.NoError(t, json.Unmarshal(resp.body, &set))
			return set.Warning
		}
		require.Equal(t, "replication-factor is 9, but the node count is 2: start more nodes", warning(`{"replication_factor":9}`))
		require.Empty(t, warning(`{"replication_factor":2}`))
	})
}
