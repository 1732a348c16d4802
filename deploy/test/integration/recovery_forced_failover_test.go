package integration

import (
	"net/http"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/transport/wire"
)

// The only node with all acknowledged writes is lost, and an operator forces a failover. The data loss must be reported
// and recorded, and must also apply to that node when it returns.
func TestForcedFailover_LosesOnlyReportedWrites(t *testing.T) {
	t.Parallel()
	withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
		first, second := c.roles()
		put := func(key, value string) string {
			resp := c.http.put(monitorAddress, key, value)
			require.NoError(t, resp.err)
			require.Equal(t, http.StatusNoContent, resp.status, string(resp.body))
			return resp.header.Get(wire.HeaderRevision)
		}
		put("kept", "1")
		c.crash(second)
		c.waitInSync(first)
		lost := put("lost", "1")
		put("lost", "2") // this record marks the first write as committed
		c.powerOff(first)
		c.start(second)
		time.Sleep(2 * time.Second)
		require.False(t, c.mapStatus().Serving, "a stale standby must not be promoted automatically")
		require.Contains(t, c.mapStatus().Failover.Reason.Error(), first)

		const body = `{"to":"app2","force":true,"reason":"app1 burnt"}`
		require.Equal(t, problem.WouldLoseData, c.admin(http.MethodPost, "/v1/failover", `{}`).code(), "no reachable node has all writes")
		require.Equal(t, problem.WouldLoseData, c.admin(http.MethodPost, "/v1/failover", body).code(), "the primary sent a heartbeat recently")
		c.mustAdmin(http.MethodPost, "/v1/failover", `{"to":"app2","force":true,"reason":"app1 burnt","confirm_stopped":true}`)
		require.Equal(t, "1", string(c.http.get(monitorAddress, "kept").body))
		require.Equal(t, problem.NotFound, c.http.get(monitorAddress, "lost").code())
		now := put("after", "1")
		resp := c.http.send(http.MethodGet, address(second)+"/v1/kv/kept", "", wire.HeaderConsistency, wire.Session, wire.HeaderRevision, lost)
		require.Equal(t, "1", string(resp.body), "new revisions must exceed the lost ones")
		resp = c.http.send(http.MethodGet, address(second)+"/v1/kv/kept", "", wire.HeaderConsistency, wire.Session, wire.HeaderRevision, now)
		require.Equal(t, "1", string(resp.body))
		require.Equal(t, problem.PreconditionFailed, c.http.send(http.MethodPut, monitorAddress+"/v1/kv/kept", "2", "If-Match", `"`+lost+`"`).code())

		c.start(first)
		c.waitInSync(first, second)
		require.Equal(t, second, c.mapStatus().Primary)
		require.Equal(t, 1, c.logs.count("a forced failover discarded this replica's history"))
		for _, name := range c.nodeNames() {
			s, err := c.http.replica(name)
			require.NoError(t, err)
			require.Equal(t, map[string]string{"kept": "1", "after": "1"}, s.values, name)
		}
	})
}
