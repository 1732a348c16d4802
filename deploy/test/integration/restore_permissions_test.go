package integration

import (
	"bytes"
	"net/http"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/client/operations/backup"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/transport/wire"
)

func TestRestore_ReattachesPermissionsByMapName(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	withCluster(t, clusterOptions{nodes: 2, secret: true}, func(t *testing.T, c *cluster) {
		c.setLANLatency()
		bc := c.backupClient()
		c.createMap("orders")
		c.createMap("other")
		bc.do("orders", kv.Op{Kind: kv.OpPut, Key: "k", Value: "saved"})
		shop := c.addUser(wire.UserRequest{Name: "shop", Permission: "write", Map: "orders"})
		moved := c.addUser(wire.UserRequest{Name: "moved", Permission: "write", Map: "orders"})
		all, _ := bc.save("")
		one, _ := bc.save("orders")
		c.grant("moved", "write", "other")
		c.revoke("moved", "orders")
		c.deleteMap("other")
		get := func(l login) response { return l.request(http.MethodGet, monitorAddress+"/v1/maps/orders/kv/k", "") }
		restore := func(file []byte, replace bool) []string {
			res, err := bc.Restore(t.Context(), bytes.NewReader(file), backup.Target{Map: "orders", Replace: replace})
			require.NoError(t, err)
			return res.Notes
		}

		c.deleteMap("orders")
		require.Equal(t, []string{"restored the permission of user shop on map orders"}, restore(all, false))
		require.Equal(t, "saved", string(get(shop).body))
		require.Equal(t, problem.Forbidden, get(moved).code(), "the registry is newer than the file")

		c.deleteMap("orders")
		c.createMap("orders")
		require.Equal(t, problem.Forbidden, get(shop).code(), "only a restore may reattach a permission")
		restore(one, true)
		require.Equal(t, "saved", string(get(shop).body))
	})
}
