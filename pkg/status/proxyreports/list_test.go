package proxyreports

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

func TestListProxies_CombinesNodesUsersAndReports(t *testing.T) {
	const shop, deleted protocol.MapID = 7, 8
	c := wire.Cluster{
		Maps: []wire.MapStatus{{Name: "default"}, {Map: shop, Name: "shop"}},
		Nodes: []wire.NodeStatus{
			{Name: "app1", Proxies: []wire.ProxyStatus{{Name: "blog", State: wire.ProxyFailing}, {Name: "shop", State: wire.ProxyServing}}},
			{Name: "app2", Proxies: []wire.ProxyStatus{{Name: "shop", State: wire.ProxyUnresponsive}}},
			{Name: "app3", State: protocol.StateUnreachable},
			{Name: "app4", State: protocol.StateUnreachable}, // It has no user, so it never had a proxy.
		},
	}
	users := protocol.Users{List: []protocol.User{{Name: "blog.app1", Grants: []protocol.Grant{{Map: "blog", MapID: deleted}}}}}
	for _, name := range []string{"shop.app1", "shop.app2", "shop.app3"} {
		users.List = append(users.List, protocol.User{Name: name, Grants: []protocol.Grant{{Map: "shop", MapID: shop}}})
	}

	reportAt := func(user string, id protocol.MapID, clients uint32, second int64) report {
		r := wire.ProxyReport{Map: id, Traffic: wire.ProxyTraffic{Clients: clients}}
		return report{ProxyReport: r, user: user, host: "10.0.0.9", at: time.Unix(second, 0)}
	}
	reports := []report{
		reportAt("shop.app1", shop, 12, 5),
		reportAt("shop.app1", shop, 99, 0), // before its restart
		reportAt("container", shop, 3, 5),
		reportAt("container", deleted, 4, 5),
		reportAt("shop.app2", shop, 5, -60),
		reportAt("stopped", shop, 6, -60),
		reportAt("uninstalled", shop, 7, -60),
	}
	reports[len(reports)-1].Access.Service = "shop"

	proxies, stale := listProxies(c, users, reports, time.Unix(6, 0))
	require.Equal(t, []wire.ProxyActivity{
		{Map: "shop", User: "stopped", Host: "10.0.0.9", Traffic: new(wire.ProxyTraffic), LastReport: time.Unix(-60, 0)},
	}, stale)
	require.Equal(t, []wire.ProxyActivity{
		{Map: "shop", User: "container", Host: "10.0.0.9", Traffic: &wire.ProxyTraffic{Clients: 3}},
		{Map: "shop", Name: "shop", Node: "app1", State: wire.ProxyServing, User: "shop.app1", Host: "10.0.0.9", Traffic: &wire.ProxyTraffic{Clients: 12}},
		{Map: "shop", Name: "shop", Node: "app2", State: wire.ProxyUnresponsive, User: "shop.app2"},
		{Map: "shop", Name: "shop", Node: "app3", State: wire.ProxyUnchecked, User: "shop.app3"},
	}, proxies)
}
