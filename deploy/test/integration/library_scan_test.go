package integration

import (
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
)

func TestScan_KeepsRevisionAcrossFailover(t *testing.T) {
	t.Parallel()
	withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
		bc := c.backupClient()
		want, got := bc.fill("default", "a"), map[string]string{}
		for e, err := range bc.lib.Scan(t.Context(), "") {
			require.NoError(t, err)
			got[e.Key] = string(e.Value)
			if len(got) == 1 {
				bc.do("default", kv.Op{Kind: kv.OpDelete, Key: "k", End: "l"})
				primary, _ := c.roles()
				c.crash(primary)
			}
		}
		require.Equal(t, want, got)
	})
}
