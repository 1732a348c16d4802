package integration

import (
	"fmt"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/appnode/server"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/transport/wire"
)

func TestMaps_InvalidAdminRequestsChangeNothing(t *testing.T) {
	t.Parallel()
	withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
		c.createMap("orders")
		c.waitMaps("all replicas", fullyReplicated)
		require.Empty(t, c.http.send(http.MethodPut, c.loadTarget+"/v1/maps/orders/kv/k", "v").code())
		before := c.allMaps()
		for _, o := range []struct {
			method, path, body string
			code               problem.Code
			words              string
		}{
			{http.MethodPost, "/v1/maps", `{"name":"orders"}`, problem.StaleVersion, "map orders already exists"},
			{http.MethodPost, "/v1/maps", `{"name":"a b"}`, problem.BadRequest, "is not a valid map name: use 1 to 63 letters"},
			{http.MethodPost, "/v1/maps", `{}`, problem.BadRequest, "is not a valid map name"},
			{http.MethodDelete, "/v1/maps/orders", "", problem.BadRequest, "confirm with"},
			{http.MethodDelete, "/v1/maps/orders?yes=order", "", problem.BadRequest, "confirm with"},
			{http.MethodDelete, "/v1/maps/nope?yes=nope", "", problem.NoSuchMap, "there is no map"},
			{http.MethodDelete, "/v1/maps/default?yes=default", "", problem.Forbidden, "delete its keys instead"},
			{http.MethodGet, "/v1/maps/nope/kv/k", "", problem.NoSuchMap, "create it with understudy map create nope"},
			{http.MethodPut, "/v1/maps/nope/kv/k", "v", problem.NoSuchMap, "create it with understudy map create nope"},
			{http.MethodPost, "/v1/switchover", `{"map":"nope"}`, problem.NoSuchMap, "there is no map"},
			{http.MethodDelete, "/v1/nodes/" + before["orders"].Primary + "?force=true", "", problem.StaleVersion, "is the primary of map"},
		} {
			resp := c.admin(o.method, o.path, o.body)
			require.Equal(t, o.code, resp.code(), "%s %s: %s", o.method, o.path, resp.body)
			require.Contains(t, string(resp.body), o.words)
		}
		after := c.allMaps()
		for name, m := range before {
			require.Equal(t, m.Version, after[name].Version, name)
		}
		require.Len(t, after, len(before))
		require.Equal(t, "v", c.read("orders", "k"))
		c.crash("app2")
		c.waitMaps("app1 has the only replicas", func(m wire.MapStatus) bool { return m.Serving && len(m.InSync) == 1 })
		resp := c.admin(http.MethodDelete, "/v1/nodes/app1", "")
		require.Equal(t, problem.WouldLoseData, resp.code())
		require.Contains(t, string(resp.body), "app1 is the only healthy in-sync replica of map default: start another node first")
	})
}

// The size limit applies per map. A full map rejects writes without affecting the others.
func TestMaps_FullMapDoesNotAffectOthers(t *testing.T) {
	t.Parallel()
	o := twoNodes()
	o.node = func(_ string, n *server.Options) { n.MaxBytes = 100_000 }
	withCluster(t, o, func(t *testing.T, c *cluster) {
		c.createMap("orders")
		c.waitMaps("all replicas", fullyReplicated)
		put := func(name, key string) response {
			return c.http.send(http.MethodPut, c.loadTarget+"/v1/maps/"+name+"/kv/"+key, strings.Repeat("x", 10_000))
		}
		n := 0
		for ; n < 20 && put("orders", fmt.Sprint(n)).code() == ""; n++ {
		}
		require.Greater(t, n, 5)
		require.Equal(t, problem.OutOfMemory, put("orders", "more").code())
		for i := range 5 {
			require.Empty(t, put("default", fmt.Sprint(i)).code())
		}
		require.Empty(t, c.http.send(http.MethodDelete, c.loadTarget+"/v1/maps/orders/kv/0", "").code(), "deletes should still be accepted")
		require.Empty(t, put("orders", "more").code())
		for name, m := range c.allMaps() {
			require.True(t, fullyReplicated(m), name)
		}
	})
}

// The primary's disk stalls while it records a map's deletion. In the meantime, min-replicas is raised and the standby
// crashes. The deletion must not bring the settings back that it started with.
func TestDeleteMap_DoesNotReapplyOlderSettings(t *testing.T) {
	t.Parallel()
	withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
		c.createMap("old")
		c.waitMaps("both replicas are in sync", fullyReplicated)
		primary, standby := c.roles()

		release := c.nodes[primary].disk.Stall("datadir")
		deleted := make(chan response, 1)
		go func() { deleted <- c.admin(http.MethodDelete, wire.PathMaps+"/old?yes=old", "") }()
		time.Sleep(120 * time.Millisecond)
		c.mustAdmin(http.MethodPatch, "/v1/config", `{"min_replicas":2}`)
		time.Sleep(110 * time.Millisecond) // one heartbeat
		c.crash(standby)
		time.Sleep(200 * time.Millisecond)
		c.nodes[primary].disk.Slow("datadir", 50*time.Millisecond)
		release()

		for start := time.Now(); time.Since(start) < 2*time.Second; time.Sleep(10 * time.Millisecond) {
			res := c.http.sendWithin(20*time.Millisecond, http.MethodPut, address(primary)+"/v1/kv/k", "v")
			require.NotEmpty(t, res.code(), "a write was acknowledged with one replica")
		}
		<-deleted
	})
}
