package show

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/client/operations/usage"
	"understudy.example/pkg/transport/wire"
)

func TestMaps_AddsColumnsThatTellSomething(t *testing.T) {
	pair := []string{"app1", "app2"}
	maps := []wire.MapStatus{
		{Name: "default", Primary: "app1", InSync: pair, Size: wire.MapSize{Keys: 3, Bytes: 1 << 9}},
		{
			Name: "shop", Primary: "app1", InSync: pair, ProxyHosts: []string{"app1", "10.0.0.3"},
			Size: wire.MapSize{Keys: 900, InternalKeys: 100, Bytes: 46 << 20, MaxBytes: 120 << 20},
		},
	}
	var out strings.Builder
	require.NoError(t, Maps(&out, maps))
	require.Equal(t, `MAP      PRIMARY  KEYS  SIZE      LIMIT      PROXIES
default  app1     3     0.5 KiB   none       -
shop     app1     800   46.0 MiB  120.0 MiB  app1, 10.0.0.3
`, out.String())

	maps[0].Primary, maps[0].InSync = "", nil
	maps[1].Pinned = true
	maps[1].Growth = wire.Growth{BytesPerDay: new(int64(1 << 20)), DaysLeft: new(int64(74))}
	out.Reset()
	require.NoError(t, Maps(&out, maps))
	require.Equal(t, `MAP      PRIMARY        IN SYNC     KEYS  SIZE      LIMIT      PER DAY   FULL IN  PROXIES
default  (none)         -           3     0.5 KiB   none       -         -        -
shop     app1 (pinned)  app1, app2  800   46.0 MiB  120.0 MiB  +1.0 MiB  74 days  app1, 10.0.0.3
`, out.String())
}

func TestUsage_NamesGroupsWithoutPrefix(t *testing.T) {
	totals := usage.Totals{Keys: 600, Bytes: 12 << 20, WithoutTTL: 5}
	var out strings.Builder
	require.NoError(t, Usage(&out, usage.Report{
		Groups: []usage.Group{
			{Prefix: "search:", Totals: totals, LargestKey: "search:index", LargestBytes: 3 << 20},
			{Database: 1, Totals: totals, LargestKey: "a", LargestBytes: 1 << 10},
		},
		Rest: totals, OtherPrefixes: 7,
	}))
	require.Equal(t, `DB  PREFIX          KEYS  SIZE      WITHOUT TTL  LARGEST KEY
0   search:         600   12.0 MiB  5            search:index (3.0 MiB)
1   (no delimiter)  600   12.0 MiB  5            a (1.0 KiB)
-   (7 more)        600   12.0 MiB  5            -
`, out.String())
}

func TestProxyBlock_ListsHostsOutsideCluster(t *testing.T) {
	traffic := &wire.ProxyTraffic{Clients: 2}
	require.Equal(t, "Proxies on 10.0.0.4: shop (2 clients), wiki (2)\n", proxyBlock(wire.Cluster{Proxies: []wire.ProxyActivity{
		{Map: "shop", Host: "10.0.0.4", Traffic: traffic},
		{Map: "shop", Host: "127.0.0.1", Traffic: traffic},
		{Map: "wiki", Host: "10.0.0.4", Traffic: traffic},
	}}))
}
