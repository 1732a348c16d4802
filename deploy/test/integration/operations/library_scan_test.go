package operations

import (
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/kv"
)

func TestScan_KeepsRevisionAcrossFailover(t *testing.T) {
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		bc := c.Clients.Backup()
		want, got := bc.Fill("default", "a"), map[string]string{}
		for e, err := range bc.Lib.Scan(t.Context(), "") {
			require.NoError(t, err)
			got[e.Key] = string(e.Value)
			if len(got) == 1 {
				bc.Do("default", kv.Op{Kind: kv.OpDelete, Key: "k", End: "l"})
				primary, _ := c.Roles()
				c.Nodes.Crash(primary)
			}
		}
		require.Equal(t, want, got)
	})
}
