package operations

import (
	"net/http"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/transport/wire"
)

// The only node with all acknowledged writes is lost, and an operator forces a failover. The data loss must be reported
// and recorded, and must also apply to that node when it returns.
func TestForcedFailover_LosesOnlyReportedWrites(t *testing.T) {
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		first, second := c.Roles()
		put := func(key, value string) string {
			resp := c.HTTP.Put(framework.MonitorAddress, key, value)
			require.NoError(t, resp.Err)
			require.Equal(t, http.StatusNoContent, resp.Status, string(resp.Body))
			return resp.Header.Get(wire.HeaderRevision)
		}
		put("kept", "1")
		c.Nodes.Crash(second)
		c.WaitInSync(first)
		lost := put("lost", "1")
		put("lost", "2") // this record marks the first write as committed
		c.Nodes.PowerOff(first)
		c.Nodes.Start(second)
		time.Sleep(2 * time.Second)
		require.False(t, c.MapStatus().Serving, "a stale standby must not be promoted automatically")
		require.Contains(t, c.MapStatus().Failover.Reason.Error(), first)

		const body = `{"to":"app2","force":true,"reason":"app1 burnt"}`
		require.Equal(t, problem.WouldLoseData, c.Admin.Send(http.MethodPost, "/v1/failover", `{}`).Code(), "no reachable node has all writes")
		require.Equal(t, problem.WouldLoseData, c.Admin.Send(http.MethodPost, "/v1/failover", body).Code(), "the primary sent a heartbeat recently")
		c.Admin.MustSend(http.MethodPost, "/v1/failover", `{"to":"app2","force":true,"reason":"app1 burnt","confirm_stopped":true}`)
		require.Equal(t, "1", string(c.HTTP.Get(framework.MonitorAddress, "kept").Body))
		require.Equal(t, problem.NotFound, c.HTTP.Get(framework.MonitorAddress, "lost").Code())
		now := put("after", "1")
		resp := c.HTTP.Send(http.MethodGet, framework.NodeAt(second)+"/v1/kv/kept", "", wire.HeaderConsistency, wire.Session, wire.HeaderRevision, lost)
		require.Equal(t, "1", string(resp.Body), "new revisions must exceed the lost ones")
		resp = c.HTTP.Send(http.MethodGet, framework.NodeAt(second)+"/v1/kv/kept", "", wire.HeaderConsistency, wire.Session, wire.HeaderRevision, now)
		require.Equal(t, "1", string(resp.Body))
		require.Equal(t, problem.PreconditionFailed, c.HTTP.Send(http.MethodPut, framework.MonitorAddress+"/v1/kv/kept", "2", "If-Match", `"`+lost+`"`).Code())

		c.Nodes.Start(first)
		c.WaitInSync(first, second)
		require.Equal(t, second, c.MapStatus().Primary)
		require.Equal(t, 1, c.Logs.Count("a forced failover discarded this replica's history"))
		for _, name := range c.Nodes.Names() {
			s, err := c.HTTP.Replica(name)
			require.NoError(t, err)
			require.Equal(t, map[string]string{"kept": "1", "after": "1"}, s.Values, name)
		}
	})
}
