package operations

import (
	"encoding/json"
	"fmt"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/wire"
	"understudy.example/pkg/webui"
)

// A client without permission on a map must not be able to tell whether it exists.
func TestAuthorization_HidesOtherMaps(t *testing.T) {
	t.Parallel()
	framework.WithCluster(t, framework.Options{Nodes: 2, Monitors: 1, Secret: true}, func(t *testing.T, c *framework.Cluster) {
		c.Admin.CreateMap("orders")
		c.Admin.CreateMap("payroll")
		guest := c.Admin.AddUser(wire.UserRequest{Name: "guest", Permission: "read", Map: "orders"})
		anonymous := guest
		anonymous.Password = "wrong"
		time.Sleep(framework.UserPropagationDelay)
		seen := func(u framework.Login, addr, path, name string) string {
			resp := u.Request(http.MethodGet, addr+strings.ReplaceAll(path, "NAME", name), "")
			require.NoError(t, resp.Err)
			return fmt.Sprint(resp.Status, resp.Header.Get(wire.HeaderEpoch), strings.ReplaceAll(string(resp.Body), name, "NAME"))
		}
		for _, addr := range c.Addresses() {
			for _, path := range []string{
				"/v1/maps/NAME", "/v1/maps/NAME/state", "/v1/maps/NAME/kv/k", "/v1/maps/NAME/watch", "/v1/backup/maps/NAME",
				"/primary?map=NAME", "/standby?map=NAME", "/read-only?map=NAME", webui.PathData + "?map=NAME",
			} {
				for _, u := range []framework.Login{guest, anonymous} {
					require.Equal(t, seen(u, addr, path, "nothing"), seen(u, addr, path, "payroll"), addr+path)
				}
			}
			for _, path := range []string{"/", "/v1/maps", "/readyz", "/health", webui.PathView} {
				require.NotContains(t, seen(guest, addr, path, "NAME"), "payroll", addr+path)
			}
		}
		node := framework.NodeAt("app1")
		require.Equal(t, "2001", seen(guest, node, "/read-only?map=NAME", "orders"), "the status and the epoch")
		require.Equal(t, "200", seen(guest, node, "/read-only?map=NAME", "default"), "the epoch requires permission")
		require.Equal(t, "200", seen(anonymous, node, "/read-only?map=NAME", "default"))
		require.Equal(t, "401", seen(anonymous, node, "/read-only?map=NAME", "orders"))
	})
}

func TestRequestStats_ExcludeReportsOfReaders(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	framework.WithCluster(t, framework.Options{Nodes: 2, Monitors: 3, Secret: true}, func(t *testing.T, c *framework.Cluster) {
		guest := c.Admin.AddUser(wire.UserRequest{Name: "guest", Permission: "read"})
		time.Sleep(framework.UserPropagationDelay)
		for _, name := range c.Monitors.Names() {
			resp := guest.Request(http.MethodPost, framework.MonitorAt(name)+wire.PathClientReport, `{"failed":1000,"longest_us":300000000}`)
			require.Empty(t, resp.Code())
		}
		require.Zero(t, c.RequestStats(framework.MonitorAddress).Failed)
		var v webui.View
		require.NoError(t, json.Unmarshal(guest.Request(http.MethodGet, framework.MonitorAddress+webui.PathView, "").Body, &v))
		require.Less(t, v.LastHour.LongestUS, uint32(300_000_000))
	})
}

func TestPartialRestore_IsRecordedOnlyForWriters(t *testing.T) {
	t.Parallel()
	framework.WithCluster(t, framework.Options{Nodes: 2, Monitors: 1, Secret: true}, func(t *testing.T, c *framework.Cluster) {
		c.Admin.CreateMap("orders")
		writer := c.Admin.AddUser(wire.UserRequest{Name: "writer", Permission: "write", Map: "orders"})
		reader := c.Admin.AddUser(wire.UserRequest{Name: "reader", Permission: "read", Map: "orders"})
		time.Sleep(framework.UserPropagationDelay)

		for _, addr := range c.Addresses() {
			record := func(u framework.Login, name string) string {
				resp := u.Request(http.MethodPost, addr+wire.PathPartialRestore, `{"name":"`+name+`"}`)
				return fmt.Sprint(resp.Status, " ", string(resp.Body))
			}
			require.Regexp(t, "^200 ", record(writer, "orders"))
			require.Regexp(t, "^403 ", record(reader, "orders"))
			require.Equal(t, record(writer, "nothing"), record(writer, "default"))
		}
	})
}
