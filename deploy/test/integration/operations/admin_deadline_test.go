package operations

import (
	"net/http"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/test/integration/framework"
)

// A monitor freezes as admin requests arrive, and resumes after their senders have timed out. None of them may be
// applied.
func TestAdminRequest_DroppedAfterDeadline(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithCluster(t, framework.Options{Nodes: 2, Monitors: 3}, func(t *testing.T, c *framework.Cluster) {
		c.Network.SetLANLatency()
		_, standby := c.Roles()
		before := c.HTTP.Cluster()
		for _, name := range c.Monitors.Names() {
			for _, request := range [][3]string{
				{http.MethodPatch, "/v1/config", `{"paused":true}`},
				{http.MethodPut, "/v1/nodes/" + standby + "/maintenance", `{"on":true}`},
				{http.MethodPost, "/v1/switchover", `{}`},
				{http.MethodDelete, "/v1/nodes/" + standby + "?force=true", ""},
			} {
				resp := c.HTTP.AdminWithStall(func() { c.Freeze(name) }, request[0], framework.MonitorAt(name)+request[1], request[2])
				require.Equal(t, framework.NoResponse, resp.Code(), request[1])
				c.Unfreeze(name)
			}
		}
		time.Sleep(5 * time.Second)
		after := c.HTTP.Cluster()
		require.Equal(t, before.Settings, after.Settings)
		require.Equal(t, before.Maps, after.Maps)
		c.Verify()
	})
}
