package operations

import (
	"encoding/json"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/wire"
	"understudy.example/pkg/understudy"
)

// A user with permissions on one map can use it through every process and during a failover, but can see nothing else.
// It loses access soon after it is removed, and a registry rebuild does not bring it back.
func TestAuthorization_LimitsUserToOneMap(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	framework.WithCluster(t, framework.Options{Nodes: 2, Monitors: 3, Secret: true}, func(t *testing.T, c *framework.Cluster) {
		c.Network.SetLANLatency()
		c.Admin.CreateMap("orders")
		ann := c.Admin.AddUser(wire.UserRequest{Name: "ann", Permission: "write", Map: "orders"})
		bob := c.Admin.AddUser(wire.UserRequest{Name: "bob", Permission: "read"})
		adminUser := c.Admin.AddUser(wire.UserRequest{Name: "boss", Permission: "admin"})
		follower := framework.MonitorAt(c.Monitors.Followers()[0])
		c.Eventually("the followers know the users", func() bool { return adminUser.Request("GET", follower+"/v1/status", "").Code() == "" })
		endpoints := []string{framework.MonitorAt(c.Monitors.Leader()), follower, framework.NodeAt("app1"), framework.NodeAt("app2")}
		for i, addr := range endpoints {
			value := strconv.Itoa(i)
			require.Empty(t, ann.Request("PUT", addr+"/v1/maps/orders/kv/name", value).Code(), addr)
			require.Equal(t, value, string(bob.Request("GET", addr+"/v1/maps/orders/kv/name", "").Body), addr)
			for _, rejected := range []framework.Response{
				ann.Request("GET", addr+"/v1/kv/name", ""),
				ann.Request("PUT", addr+"/v1/kv/name", "x"),
				ann.Request("GET", addr+"/v1/maps/other/kv/name", ""),
				ann.Request("GET", addr+"/metrics", ""),
				ann.Request("POST", addr+"/v1/switchover", ""),
				bob.Request("DELETE", addr+"/v1/maps/orders/kv/name", ""),
			} {
				require.Equal(t, problem.Forbidden, rejected.Code(), "%s: %s", addr, rejected.Body)
			}
			require.Equal(t, problem.Unauthenticated, ann.Send("GET", addr+"/v1/maps/orders/kv/name", "").Code())
			impostor := framework.Login{HTTPClient: ann.HTTPClient, Name: "bob", Password: ann.Password}
			require.Equal(t, problem.Unauthenticated, impostor.Request("GET", addr+"/v1/state", "").Code())
		}

		var shown []wire.MapStatus
		require.NoError(t, json.Unmarshal(ann.Request("GET", follower+wire.PathMaps, "").Body, &shown))
		require.Len(t, shown, 1)
		require.Equal(t, "orders", shown[0].Name)

		require.Empty(t, adminUser.Request("POST", follower+"/v1/switchover", `{"map":"orders"}`).Code())
		require.True(t, slices.ContainsFunc(c.Monitors.History(), func(e registry.HistoryEvent) bool { return e.By == "boss" }))

		// Use the library during a failover.
		lib, err := understudy.Open(understudy.Options{
			Monitors: c.Monitors.Addresses(), User: "ann", Password: ann.Password, CAFile: c.CAFile(),
			Dial: c.Net.Host("ann").Dial, Log: c.Logs.Logger().With().Str("host", "ann").Logger(),
		})
		require.NoError(t, err)
		defer lib.Close()
		orders, err := lib.Map(t.Context(), "orders")
		require.NoError(t, err)
		for i := range 200 {
			if i == 50 {
				c.Nodes.Crash(c.AllMaps()["orders"].Primary)
			}
			_, err := orders.Put(t.Context(), "n", []byte(strconv.Itoa(i)))
			require.NoError(t, err)
			time.Sleep(10 * time.Millisecond)
		}
		for _, name := range c.Nodes.Names() {
			if !c.Nodes.ByName[name].Running() {
				c.Nodes.Start(name)
			}
		}
		c.WaitReplicas()
		_, err = lib.Get(t.Context(), "name")
		require.Equal(t, problem.Forbidden, problem.CodeOf(err), "%v", err)

		// Remove the user while its watches are open.
		ended := make(chan time.Time, len(endpoints))
		for _, addr := range endpoints {
			go func() {
				ann.Request("GET", addr+"/v1/maps/orders/watch", "")
				ended <- time.Now()
			}()
		}
		time.Sleep(time.Second)
		require.Empty(t, ended)
		c.Admin.MustSend("DELETE", wire.PathUsers+"/ann", "")
		removed := time.Now()
		for range endpoints {
			require.Less(t, (<-ended).Sub(removed), framework.UserPropagationDelay)
		}
		_, err = orders.Put(t.Context(), "n", nil)
		require.Equal(t, problem.Unauthenticated, problem.CodeOf(err), "%v", err)
		require.Less(t, time.Since(removed), framework.UserPropagationDelay)
		for _, addr := range endpoints {
			require.Equal(t, problem.Unauthenticated, ann.Request("GET", addr+"/v1/maps/orders/kv/name", "").Code(), addr)
		}

		// Lose the registry. The rebuild recovers the users from the nodes.
		c.Monitors.LoseRegistry()
		require.Empty(t, bob.Request("GET", framework.NodeAt("app1")+"/v1/maps/orders/kv/name", "").Code())
		c.Admin.MustRebuild("", false)
		c.Eventually("the monitors know the users", func() bool { return bob.Request("GET", framework.MonitorAddress+"/v1/status", "").Code() == "" })
		require.Equal(t, problem.Unauthenticated, ann.Request("GET", framework.MonitorAddress+"/v1/maps/orders/kv/name", "").Code())
		require.Equal(t, 2, strings.Count(string(adminUser.Request("GET", framework.MonitorAddress+wire.PathUsers, "").Body), `"passwords":1`))
	})
}
