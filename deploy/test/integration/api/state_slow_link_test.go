package api

import (
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/kv"
)

// The first page is one large value, whose transfer takes longer than the search for a standby may.
func TestState_ReadsStandbyOverSlowLink(t *testing.T) {
	framework.SkipInShortSuite(t)
	framework.WithCluster(t, framework.WithLargeSegments(), func(t *testing.T, c *framework.Cluster) {
		value := strings.Repeat("v", kv.MaxValue)
		c.Clients.MustPut("0", value)
		time.Sleep(time.Second) // The read is stale, so let the standby apply the write.

		primary, _ := c.Roles()
		c.Network.LimitBandwidth(kv.MaxValue / 3)
		resp := c.HTTP.Send(http.MethodGet, framework.NodeAt(primary)+"/v1/state?from=standby", "")

		require.Equal(t, http.StatusOK, resp.Status, string(resp.Body))
		require.Contains(t, string(resp.Body), value)
	})
}
