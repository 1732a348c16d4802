package observability

import (
	"encoding/json"
	"net/http"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/kv/redisformat"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/status/eventlog"
	"understudy.example/pkg/transport/wire"
	"understudy.example/pkg/webui"
)

// The web UI must show a new primary within a second. This tests the server's share of that time.
func TestWebUI_ShowsNewPrimaryImmediately(t *testing.T) {
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		c.Network.SetLANLatency()
		primary, standby := c.Roles()
		start := time.Now()
		c.Nodes.Crash(primary)
		require.Regexp(t, `(?s)event: primary\n.*"name":"`+primary+`".*"name":"`+standby+`"`,
			string(c.Clients.ReadStream(framework.MonitorAddress+wire.PathEvents, 280*time.Millisecond)))
		v, ok := c.HTTP.WebUIStatus(framework.MonitorAddress)
		require.True(t, ok)
		require.Equal(t, standby, v.Maps[0].Primary)
		require.Less(t, time.Since(start), 300*time.Millisecond)
	})
}

// Only the primary reports the usage, so the other processes must ask it on the user's behalf.
func TestWebUI_ShowsCacheUsageOnEveryProcess(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithCluster(t, framework.Options{Nodes: 2, Monitors: 1, Secret: true}, func(t *testing.T, c *framework.Cluster) {
		c.Admin.CreateMap("shop")
		user := c.Admin.AddUser(wire.UserRequest{Name: "shop", Permission: "write", Map: "shop"})
		time.Sleep(framework.UserPropagationDelay)
		c.Clients.DeclareCache("shop", 1, 1048576)
		cached := framework.MonitorAddress + "/v1/maps/shop/kv/" + redisformat.ReservedPrefix + "db1/key/a"
		require.Empty(t, user.Request(http.MethodPut, cached, "1048576").Code())
		time.Sleep(time.Second) // The standby reads its own replica.

		for _, addr := range c.Addresses() {
			resp := user.Request(http.MethodGet, addr+webui.PathData+"?map=shop", "")
			require.Regexp(t, `"caches":\[\{"database":1,"limit":1048576,"bytes":[1-9]`, string(resp.Body), addr)
		}
	})
}

func TestWebUI_CountsRequestsByPath(t *testing.T) {
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		primary, standby := c.Roles()
		paths := func() wire.RequestPaths {
			time.Sleep(time.Second) // Wait for a heartbeat.
			v, ok := c.HTTP.WebUIStatus(framework.MonitorAddress)
			require.True(t, ok)
			return v.Nodes[slices.IndexFunc(v.Nodes, func(n webui.Node) bool { return n.Name == primary })].RequestPaths
		}
		want := paths()

		require.Empty(t, c.HTTP.Put(framework.MonitorAddress, "a", "v").Code())
		want.Monitor++
		require.Equal(t, want, paths())

		require.Empty(t, c.HTTP.Put(framework.NodeAt(standby), "a", "v").Code())
		library := c.Clients.Library()
		defer library.Close()
		_, err := library.Get(t.Context(), "a")
		require.NoError(t, err)
		want.Direct += 2
		require.Equal(t, want, paths())
	})
}

// A follower queries the leader on behalf of the user.
func TestWebUI_FollowerEnforcesPermissions(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithCluster(t, framework.Options{Nodes: 2, Monitors: 3, Secret: true}, func(t *testing.T, c *framework.Cluster) {
		c.Admin.CreateMap("orders")
		shown := func(o wire.UserRequest) []any {
			user := c.Admin.AddUser(o)
			time.Sleep(framework.UserPropagationDelay)
			var v webui.View
			require.NoError(t, json.Unmarshal(user.Request(http.MethodGet, framework.MonitorAt(c.Monitors.Followers()[0])+webui.PathView, "").Body, &v))
			require.Equal(t, c.Monitors.Leader(), v.Reporter)
			return []any{len(v.Maps), len(v.Nodes), v.LastHour != nil, v.CanAdminister}
		}
		require.Equal(t, []any{1, 0, false, false}, shown(wire.UserRequest{Name: "dan", Permission: "write", Map: "orders"}))
		require.Equal(t, []any{2, 2, true, false}, shown(wire.UserRequest{Name: "eve", Permission: "read"}))
		require.Equal(t, []any{2, 2, true, true}, shown(wire.UserRequest{Name: "ann", Permission: "admin"}))
	})
}

func TestWebUI_RemembersIncidentsThroughMonitorOutage(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		view := func() webui.View {
			v, ok := c.HTTP.WebUIStatus(framework.MonitorAddress)
			require.True(t, ok)
			return v
		}
		primary, _ := c.Roles()
		c.Nodes.Crash(primary)
		require.Empty(t, c.HTTP.Put(framework.MonitorAddress, "a", "v").Code())
		time.Sleep(100 * time.Second)
		before := view().Changes
		require.NotEmpty(t, before[0].Wait)

		for _, outage := range []time.Duration{3 * time.Minute, 10 * time.Second} {
			c.Monitors.Stop("m1")
			time.Sleep(outage)
			c.Monitors.Start("m1")
			time.Sleep(time.Second)
			require.True(t, view().Starting, "one node has not been heard from")

			time.Sleep(2 * time.Minute)
			require.False(t, view().Starting)
			require.Equal(t, before, view().Changes)

			gaps := slices.DeleteFunc(c.Monitors.History(), func(e registry.HistoryEvent) bool { return e.Kind != registry.KindFailoverGap })
			require.Len(t, gaps, 1)
			require.Contains(t, eventlog.Describe(gaps[0]).Message, "no failover was possible for up to 4 min")
		}
	})
}

// The primary records its clock while a key has a TTL.
func TestWebUI_CountsOnlyClientsWrites(t *testing.T) {
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		require.Empty(t, c.HTTP.Send(http.MethodPut, framework.MonitorAddress+"/v1/kv/a?ttl=1h", "v").Code())
		time.Sleep(11 * time.Second)

		v, ok := c.HTTP.WebUIStatus(framework.MonitorAddress)
		require.True(t, ok)
		require.EqualValues(t, 1, v.Maps[0].Size.ClientWrites)
	})
}
