package integration

import (
	"net/http"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// A monitor freezes as admin requests arrive, and resumes after their senders have timed out. None of them may be
// applied.
func TestAdminRequest_DroppedAfterDeadline(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	withCluster(t, clusterOptions{nodes: 2, monitors: 3}, func(t *testing.T, c *cluster) {
		c.setLANLatency()
		_, standby := c.roles()
		before := c.http.cluster()
		for _, name := range c.monitorNames() {
			for _, request := range [][3]string{
				{http.MethodPatch, "/v1/config", `{"paused":true}`},
				{http.MethodPut, "/v1/nodes/" + standby + "/maintenance", `{"on":true}`},
				{http.MethodPost, "/v1/switchover", `{}`},
				{http.MethodDelete, "/v1/nodes/" + standby + "?force=true", ""},
			} {
				resp := c.http.adminWithStall(func() { c.freeze(name) }, request[0], monitorAt(name)+request[1], request[2])
				require.Equal(t, noResponse, resp.code(), request[1])
				c.unfreeze(name)
			}
		}
		time.Sleep(5 * time.Second)
		after := c.http.cluster()
		require.Equal(t, before.Settings, after.Settings)
		require.Equal(t, before.Maps, after.Maps)
		c.verify()
	})
}
