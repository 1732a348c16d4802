package operations

import (
	"bytes"
	"net/http"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/client/operations/backup"
	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/transport/wire"
)

func TestRestore_ReattachesPermissionsByMapName(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithCluster(t, framework.Options{Nodes: 2, Secret: true}, func(t *testing.T, c *framework.Cluster) {
		c.Network.SetLANLatency()
		bc := c.Clients.Backup()
		c.Admin.CreateMap("orders")
		c.Admin.CreateMap("other")
		bc.Do("orders", kv.Op{Kind: kv.OpPut, Key: "k", Value: "saved"})
		shop := c.Admin.AddUser(wire.UserRequest{Name: "shop", Permission: "write", Map: "orders"})
		moved := c.Admin.AddUser(wire.UserRequest{Name: "moved", Permission: "write", Map: "orders"})
		all, _ := bc.MustSave("")
		one, _ := bc.MustSave("orders")
		c.Admin.Grant("moved", "write", "other")
		c.Admin.Revoke("moved", "orders")
		c.Admin.DeleteMap("other")
		get := func(l framework.Login) framework.Response {
			return l.Request(http.MethodGet, framework.MonitorAddress+"/v1/maps/orders/kv/k", "")
		}
		restore := func(file []byte, replace bool) []string {
			res, err := bc.Restore(t.Context(), bytes.NewReader(file), backup.Target{Map: "orders", Replace: replace})
			require.NoError(t, err)
			return res.Notes
		}

		c.Admin.DeleteMap("orders")
		require.Equal(t, []string{"restored the permission of user shop on map orders"}, restore(all, false))
		require.Equal(t, "saved", string(get(shop).Body))
		require.Equal(t, problem.Forbidden, get(moved).Code(), "the registry is newer than the file")

		c.Admin.DeleteMap("orders")
		c.Admin.CreateMap("orders")
		require.Equal(t, problem.Forbidden, get(shop).Code(), "only a restore may reattach a permission")
		restore(one, true)
		require.Equal(t, "saved", string(get(shop).Body))
	})
}
