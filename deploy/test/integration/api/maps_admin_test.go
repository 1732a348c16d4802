package api

import (
	"fmt"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/appnode/server"
	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/transport/wire"
)

func TestMaps_InvalidAdminRequestsChangeNothing(t *testing.T) {
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		c.Admin.CreateMap("orders")
		c.WaitMaps("all replicas", framework.FullyReplicated)
		require.Empty(t, c.HTTP.Send(http.MethodPut, c.LoadTarget+"/v1/maps/orders/kv/k", "v").Code())
		before := c.AllMaps()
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
			resp := c.Admin.Send(o.method, o.path, o.body)
			require.Equal(t, o.code, resp.Code(), "%s %s: %s", o.method, o.path, resp.Body)
			require.Contains(t, string(resp.Body), o.words)
		}
		after := c.AllMaps()
		for name, m := range before {
			require.Equal(t, m.Version, after[name].Version, name)
		}
		require.Len(t, after, len(before))
		require.Equal(t, "v", c.Clients.Read("orders", "k"))
		c.Nodes.Crash("app2")
		c.WaitMaps("app1 has the only replicas", func(m wire.MapStatus) bool { return m.Serving && len(m.InSync) == 1 })
		resp := c.Admin.Send(http.MethodDelete, "/v1/nodes/app1", "")
		require.Equal(t, problem.WouldLoseData, resp.Code())
		require.Contains(t, string(resp.Body), "app1 is the only healthy in-sync replica of map default: start another node first")
	})
}

// The size limit applies per map. A full map rejects writes without affecting the others.
func TestMaps_FullMapDoesNotAffectOthers(t *testing.T) {
	t.Parallel()
	o := framework.TwoNodes()
	o.Node = func(_ string, n *server.Options) { n.MaxBytes = 100_000 }
	framework.WithCluster(t, o, func(t *testing.T, c *framework.Cluster) {
		c.Admin.CreateMap("orders")
		c.WaitMaps("all replicas", framework.FullyReplicated)
		put := func(name, key string) framework.Response {
			return c.HTTP.Send(http.MethodPut, c.LoadTarget+"/v1/maps/"+name+"/kv/"+key, strings.Repeat("x", 10_000))
		}
		n := 0
		for ; n < 20 && put("orders", fmt.Sprint(n)).Code() == ""; n++ {
		}
		require.Greater(t, n, 5)
		require.Equal(t, problem.OutOfMemory, put("orders", "more").Code())
		for i := range 5 {
			require.Empty(t, put("default", fmt.Sprint(i)).Code())
		}
		require.Empty(t, c.HTTP.Send(http.MethodDelete, c.LoadTarget+"/v1/maps/orders/kv/0", "").Code(), "deletes should still be accepted")
		require.Empty(t, put("orders", "more").Code())
		for name, m := range c.AllMaps() {
			require.True(t, framework.FullyReplicated(m), name)
		}
	})
}

// The primary's disk stalls while it records a map's deletion. In the meantime, min-replicas is raised and the standby
// crashes. The deletion must not bring the settings back that it started with.
func TestDeleteMap_DoesNotReapplyOlderSettings(t *testing.T) {
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		c.Admin.CreateMap("old")
		c.WaitMaps("both replicas are in sync", framework.FullyReplicated)
		primary, standby := c.Roles()

		release := c.Nodes.ByName[primary].Disk.Stall("datadir")
		deleted := make(chan framework.Response, 1)
		go func() { deleted <- c.Admin.Send(http.MethodDelete, wire.PathMaps+"/old?yes=old", "") }()
		time.Sleep(120 * time.Millisecond)
		c.Admin.MustSend(http.MethodPatch, "/v1/config", `{"min_replicas":2}`)
		time.Sleep(110 * time.Millisecond) // one heartbeat
		c.Nodes.Crash(standby)
		time.Sleep(200 * time.Millisecond)
		c.Nodes.ByName[primary].Disk.Slow("datadir", 50*time.Millisecond)
		release()

		for start := time.Now(); time.Since(start) < 2*time.Second; time.Sleep(10 * time.Millisecond) {
			res := c.HTTP.SendWithin(20*time.Millisecond, http.MethodPut, framework.NodeAt(primary)+"/v1/kv/k", "v")
			require.NotEmpty(t, res.Code(), "a write was acknowledged with one replica")
		}
		<-deleted
	})
}
