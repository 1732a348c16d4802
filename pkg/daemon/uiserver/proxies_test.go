package uiserver

import (
	"encoding/json"
	"net/netip"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

func TestRedisCLI_SuitsReportedAccess(t *testing.T) {
	const withFile = "REDISCLI_AUTH=$(grep -Eom1 '[[:graph:]]+' "
	loopback := netip.MustParseAddr("127.0.0.1")
	passwordIn := func(file, ip string) wire.ProxyAccess {
		return wire.ProxyAccess{IP: netip.MustParseAddr(ip), HasPassword: true, PasswordFile: file}
	}

	for name, tc := range map[string]struct {
		access wire.ProxyAccess
		want   string
	}{
		"no password":    {wire.ProxyAccess{IP: loopback}, "redis-cli -p 7379"},
		"password":       {passwordIn("/srv/pw", "::1"), withFile + "/srv/pw) redis-cli -h ::1 -p 7379"},
		"shell syntax":   {passwordIn("/a'$(id)", "127.0.0.1"), withFile + `'/a'\''$(id)') redis-cli -p 7379`},
		"socket":         {wire.ProxyAccess{Socket: "/run/a b;"}, "redis-cli -s '/run/a b;'"},
		"installed":      {wire.ProxyAccess{Service: "shop", IP: loopback}, "sudo understudy redis cli shop --"},
		"version 0.12.0": {wire.ProxyAccess{}, "redis-cli -p 7379 --askpass"},

		"other host":     {passwordIn("/etc/understudy/secret", "192.0.2.1"), "redis-cli -h 192.0.2.1 -p 7379 --askpass"},
		"zone":           {passwordIn("/srv/pw", "::1%;id"), "redis-cli -p 7379 --askpass"},
		"newline":        {passwordIn("/a\nid", "127.0.0.1"), "redis-cli -p 7379 --askpass"},
		"bidi override":  {passwordIn("/a\u202eb", "127.0.0.1"), "redis-cli -p 7379 --askpass"},
		"long path":      {passwordIn(strings.Repeat("/a", 128), "127.0.0.1"), "redis-cli -p 7379 --askpass"},
		"flag as a path": {passwordIn("-r", "127.0.0.1"), "redis-cli -p 7379 --askpass"},
		"flag as a name": {wire.ProxyAccess{Service: "--help", IP: loopback}, "redis-cli -p 7379"},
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
			proxyAt(wire.ProxyAccess{IP: netip.IPv6Loopback(), HasPassword: true, PasswordFile: "/home/ann/password"}),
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
