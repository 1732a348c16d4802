package integration

import (
	"encoding/json"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/wire"
	"understudy.example/pkg/understudy"
)

// login is a client that authenticates with a password instead of the cluster secret.
type login struct {
	*client
	name, password string
}

func (l login) request(method, url, body string) response {
	return l.send(method, url, body, "Authorization", access.Authorization(l.name, l.password))
}

// userPropagationDelay bounds the time for a user change to take effect.
const userPropagationDelay = time.Second

// A user with permissions on one map can use it through every process and during a failover, but can see nothing else.
// It loses access soon after it is removed, and a registry rebuild does not bring it back.
func TestAuthorization_LimitsUserToOneMap(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	withCluster(t, clusterOptions{nodes: 2, monitors: 3, secret: true}, func(t *testing.T, c *cluster) {
		c.setLANLatency()
		c.createMap("orders")
		ann := c.addUser(wire.UserRequest{Name: "ann", Permission: "write", Map: "orders"})
		bob := c.addUser(wire.UserRequest{Name: "bob", Permission: "read"})
		adminUser := c.addUser(wire.UserRequest{Name: "boss", Permission: "admin"})
		follower := monitorAt(c.followers()[0])
		c.eventually("the followers know the users", func() bool { return adminUser.request("GET", follower+"/v1/status", "").code() == "" })
		endpoints := []string{monitorAt(c.leader()), follower, address("app1"), address("app2")}
		for i, addr := range endpoints {
			value := strconv.Itoa(i)
			require.Empty(t, ann.request("PUT", addr+"/v1/maps/orders/kv/name", value).code(), addr)
			require.Equal(t, value, string(bob.request("GET", addr+"/v1/maps/orders/kv/name", "").body), addr)
			for _, rejected := range []response{
				ann.request("GET", addr+"/v1/kv/name", ""),
				ann.request("PUT", addr+"/v1/kv/name", "x"),
				ann.request("GET", addr+"/v1/maps/other/kv/name", ""),
				ann.request("GET", addr+"/metrics", ""),
				ann.request("POST", addr+"/v1/switchover", ""),
				bob.request("DELETE", addr+"/v1/maps/orders/kv/name", ""),
			} {
				require.Equal(t, problem.Forbidden, rejected.code(), "%s: %s", addr, rejected.body)
			}
			require.Equal(t, problem.Unauthenticated, ann.send("GET", addr+"/v1/maps/orders/kv/name", "").code())
			require.Equal(t, problem.Unauthenticated, login{ann.client, "bob", ann.password}.request("GET", addr+"/v1/state", "").code())
		}

		var shown []wire.MapStatus
		require.NoError(t, json.Unmarshal(ann.request("GET", follower+wire.PathMaps, "").body, &shown))
		require.Len(t, shown, 1)
		require.Equal(t, "orders", shown[0].Name)

		require.Empty(t, adminUser.request("POST", follower+"/v1/switchover", `{"map":"orders"}`).code())
		require.True(t, slices.ContainsFunc(c.history(), func(e registry.HistoryEvent) bool { return e.By == "boss" }))

		// Use the library during a failover.
		lib, err := understudy.Open(understudy.Options{
			Monitors: c.monitorAddresses(), User: "ann", Password: ann.password, CAFile: c.caFile(),
			Dial: c.net.Host("ann").Dial, Log: c.logs.logger().With().Str("host", "ann").Logger(),
		})
		require.NoError(t, err)
		defer lib.Close()
		orders, err := lib.Map(t.Context(), "orders")
		require.NoError(t, err)
		for i := range 200 {
			if i == 50 {
				c.crash(c.allMaps()["orders"].Primary)
			}
			_, err := orders.Put(t.Context(), "n", []byte(strconv.Itoa(i)))
			require.NoError(t, err)
			time.Sleep(10 * time.Millisecond)
		}
		for _, name := range c.nodeNames() {
			if !c.nodes[name].running() {
				c.start(name)
			}
		}
		c.waitReplicas()
		_, err = lib.Get(t.Context(), "name")
		require.Equal(t, problem.Forbidden, problem.CodeOf(err), "%v", err)

		// Remove the user while its watches are open.
		ended := make(chan time.Time, len(endpoints))
		for _, addr := range endpoints {
			go func() {
				ann.request("GET", addr+"/v1/maps/orders/watch", "")
				ended <- time.Now()
			}()
		}
		time.Sleep(time.Second)
		require.Empty(t, ended)
		c.mustAdmin("DELETE", wire.PathUsers+"/ann", "")
		removed := time.Now()
		for range endpoints {
			require.Less(t, (<-ended).Sub(removed), userPropagationDelay)
		}
		_, err = orders.Put(t.Context(), "n", nil)
		require.Equal(t, problem.Unauthenticated, problem.CodeOf(err), "%v", err)
		require.Less(t, time.Since(removed), userPropagationDelay)
		for _, addr := range endpoints {
			require.Equal(t, problem.Unauthenticated, ann.request("GET", addr+"/v1/maps/orders/kv/name", "").code(), addr)
		}

		// Lose the registry. The rebuild recovers the users from the nodes.
		c.loseRegistry()
		require.Empty(t, bob.request("GET", address("app1")+"/v1/maps/orders/kv/name", "").code())
		c.mustRebuild("", false)
		c.eventually("the monitors know the users", func() bool { return bob.request("GET", monitorAddress+"/v1/status", "").code() == "" })
		require.Equal(t, problem.Unauthenticated, ann.request("GET", monitorAddress+"/v1/maps/orders/kv/name", "").code())
		require.Equal(t, 2, strings.Count(string(adminUser.request("GET", monitorAddress+wire.PathUsers, "").body), `"passwords":1`))
	})
}
