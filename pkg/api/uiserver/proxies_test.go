package uiserver

import (
	"encoding/json"
	"net/netip"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

func TestRedisCLI_SuitsReportedAccess(t *testing.T) {
	loopback := netip.MustParseAddr("127.0.0.1")

	for name, tc := range map[string]struct {
		access wire.ProxyAccess
		want   string
	}{
		"no password": {wire.ProxyAccess{IP: loopback}, "redis-cli -p 7379"},
		"password":    {wire.ProxyAccess{IP: netip.IPv6Loopback(), HasPassword: true}, "redis-cli -h ::1 -p 7379 --askpass"},
		"socket":      {wire.ProxyAccess{Socket: "/run/shop-1.sock"}, "redis-cli -s /run/shop-1.sock"},
		"installed":   {wire.ProxyAccess{Service: "shop", IP: loopback}, "sudo understudy redis cli shop --"},
	} {
		tc.access.DropUnsafe()
		p := wire.ProxyActivity{User: "shop", Access: tc.access, Traffic: &wire.ProxyTraffic{Port: 7379}}
		require.Equal(t, tc.want, redisCLI(p), name)
	}
}

func TestStatus_SuggestsRemedyForMissingProxy(t *testing.T) {
	c := wire.Cluster{
		Maps:    []wire.MapStatus{{Map: 1, Name: "shop"}},
		Nodes:   []wire.NodeStatus{{Name: "app1", Proxies: []wire.ProxyStatus{{Name: "shop", State: wire.ProxyMissing}}}},
		Proxies: []wire.ProxyActivity{{Map: "shop", Name: "shop", Node: "app1", State: wire.ProxyMissing, User: "shop.app1"}},
	}

	row := NewStatus("m1", c, AllPermissions()).Proxies[0]
	require.Equal(t, "sudo understudy proxy --install shop", row.Remedy.Command)
	require.Empty(t, row.Commands)
}

func TestStatus_HidesProxyLocationsFromRestrictedUser(t *testing.T) {
	proxyAt := func(a wire.ProxyAccess) wire.ProxyActivity {
		return wire.ProxyActivity{Map: "shop", User: "ann", Host: "10.0.0.9", Access: a, Traffic: &wire.ProxyTraffic{Port: 7379}}
	}
	c := wire.Cluster{
		Maps: []wire.MapStatus{{Map: 1, Name: "shop"}},
		Proxies: []wire.ProxyActivity{
			proxyAt(wire.ProxyAccess{IP: netip.IPv6Loopback(), HasPassword: true}),
			proxyAt(wire.ProxyAccess{Socket: "/home/ann/socket"}),
			proxyAt(wire.ProxyAccess{IP: netip.MustParseAddr("10.0.0.9")}),
		},
		StaleProxies: []wire.ProxyActivity{proxyAt(wire.ProxyAccess{Socket: "/home/ann/socket"})},
	}
	c.StaleProxies[0].LastReport = time.Unix(1, 0)

	v := NewStatus("m1", c, Permissions{Map: func(protocol.MapID) bool { return true }})
	require.Len(t, v.StaleProxies, 1)
	text, err := json.Marshal(v)
	require.NoError(t, err)
	require.NotRegexp(t, `\bann\b|10\.0\.0\.9`, string(text))
}
