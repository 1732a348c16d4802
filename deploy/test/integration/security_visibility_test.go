package integration

import (
	"encoding/json"
	"fmt"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/wire"
	"understudy.example/pkg/webui"
)

// A client without permission on a map must not be able to tell whether it exists.
func TestAuthorization_HidesOtherMaps(t *testing.T) {
	t.Parallel()
	withCluster(t, clusterOptions{nodes: 2, monitors: 1, secret: true}, func(t *testing.T, c *cluster) {
		c.createMap("orders")
		c.createMap("payroll")
		guest := c.addUser(wire.UserRequest{Name: "guest", Permission: "read", Map: "orders"})
		anonymous := guest
		anonymous.password = "wrong"
		time.Sleep(userPropagationDelay)
		seen := func(u login, addr, path, name string) string {
			resp := u.request(http.MethodGet, addr+strings.ReplaceAll(path, "NAME", name), "")
			require.NoError(t, resp.err)
			return fmt.Sprint(resp.status, resp.header.Get(wire.HeaderEpoch), strings.ReplaceAll(string(resp.body), name, "NAME"))
		}
		for _, addr := range c.addresses() {
			for _, path := range []string{
				"/v1/maps/NAME", "/v1/maps/NAME/state", "/v1/maps/NAME/kv/k", "/v1/maps/NAME/watch", "/v1/backup/maps/NAME",
				"/primary?map=NAME", "/standby?map=NAME", "/read-only?map=NAME", webui.PathData + "?map=NAME",
			} {
				for _, u := range []login{guest, anonymous} {
					require.Equal(t, seen(u, addr, path, "nothing"), seen(u, addr, path, "payroll"), addr+path)
				}
			}
			for _, path := range []string{"/", "/v1/maps", "/readyz", "/health", webui.PathView} {
				require.NotContains(t, seen(guest, addr, path, "NAME"), "payroll", addr+path)
			}
		}
		node := address("app1")
		require.Equal(t, "2001", seen(guest, node, "/read-only?map=NAME", "orders"), "the status and the epoch")
		require.Equal(t, "200", seen(guest, node, "/read-only?map=NAME", "default"), "the epoch requires permission")
		require.Equal(t, "200", seen(anonymous, node, "/read-only?map=NAME", "default"))
		require.Equal(t, "401", seen(anonymous, node, "/read-only?map=NAME", "orders"))
	})
}

func TestRequestStats_ListUserReportsSeparately(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	withCluster(t, clusterOptions{nodes: 2, monitors: 3, secret: true}, func(t *testing.T, c *cluster) {
		guest := c.addUser(wire.UserRequest{Name: "guest", Permission: "read"})
		time.Sleep(userPropagationDelay)
		for _, name := range c.monitorNames() {
			resp := guest.request(http.MethodPost, monitorAt(name)+wire.PathClientReport, `{"failed":1000,"longest_us":300000000}`)
			require.Empty(t, resp.code())
		}
		require.Zero(t, requestStats(c, monitorAddress).Failed)
		var v webui.View
		require.NoError(t, json.Unmarshal(guest.request(http.MethodGet, monitorAddress+webui.PathView, "").body, &v))
		require.Less(t, v.LastHour.LongestUS, uint32(300_000_000))
		require.Equal(t, []string{"Client-side requests of user guest: 3,000 failed, longest 300,000 ms"}, v.LastHour.Reports)
	})
}
