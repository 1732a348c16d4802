package integration

import (
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
)

// The first page is one large value, whose transfer takes longer than the search for a standby may.
func TestState_ReadsStandbyOverSlowLink(t *testing.T) {
	skipInShortSuite(t)
	withCluster(t, withLargeSegments(), func(t *testing.T, c *cluster) {
		value := strings.Repeat("v", kv.MaxValue)
		c.mustPut("0", value)
		time.Sleep(time.Second) // The read is stale, so let the standby apply the write.

		primary, _ := c.roles()
		c.limitBandwidth(kv.MaxValue / 3)
		resp := c.http.send(http.MethodGet, address(primary)+"/v1/state?from=standby", "")

		require.Equal(t, http.StatusOK, resp.status, string(resp.body))
		require.Contains(t, string(resp.body), value)
	})
}
