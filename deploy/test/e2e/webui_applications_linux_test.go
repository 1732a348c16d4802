//go:build full

package e2e

import (
	"encoding/json"
	"fmt"
	"net"
	"strings"
	"testing"

	"github.com/gomodule/redigo/redis"
	"github.com/stretchr/testify/require"

	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/wire"
	"understudy.example/pkg/webui"
)

// An application uses its own map of an encrypted cluster, through a proxy that is not installed as a service.
func TestWebUI_ShowsApplications(t *testing.T) {
	testsize.FullOnly(t)
	axe := readAxe(t)

	f := startSerialCluster(t, encrypted)
	require.NoError(t, f.CreateMap(t.Context(), "shop"))
	proxy := f.startLocalProxy("--map", "shop")

	reader := f.client("user", "add", "reader", "--can", "read")
	require.Zero(t, reader.code, reader.stderr)
	b := openTab(t, "about:blank")
	b.show(strings.Replace(f.MonitorURL(), "http://", "https://reader:"+strings.TrimSpace(reader.stdout)+"@", 1) + "/")
	run[bool](b, axe+"; true")
	b.openView("Applications")

	conn, err := redis.DialContext(t.Context(), "tcp", proxy.address, redis.DialPassword(proxy.password))
	require.NoError(t, err)
	defer conn.Close()
	for range 20 {
		_, err := conn.Do("INCR", "visits")
		require.NoError(t, err)
	}
	_, err = conn.Do("LPOP", "visits")
	require.ErrorContains(t, err, "WRONGTYPE")

	_, port, err := net.SplitHostPort(proxy.address)
	require.NoError(t, err)
	b.await("#applications td.errors", "WRONGTYPE 1")
	require.Regexp(t, `^127\.0\.0\.1\s+port `+port+`, user shop\s+running\s+1\s+[\d.]+\s`, b.text("#applications tbody"))
	require.Contains(t, b.text("#applications dl"), "redis-cli -p "+port+" slowlog get")
	b.auditEverywhere("applications-one")

	b.click("Browse keys of shop")
	b.await("#data-keys", "visits")

	b.openView("Applications")
	b.showTenApplications()
	require.Regexp(t, `app2\s+unresponsive\s+–\s+–\s+no report`, b.text("#applications article:nth-child(2) tbody"))
	run[bool](b, `document.querySelector("#applications details").open = true`)
	b.await("#applications dl", "sudo understudy redis cli analytics -- slowlog get")
	b.auditEverywhere("applications-ten")
	require.Empty(t, b.consoleErrors())
}

// auditEverywhere audits the current view in both color schemes, wide and narrow.
func (b *browserTab) auditEverywhere(name string) {
	b.t.Helper()
	for _, width := range []int64{360, 1366} {
		b.audit(name, "light", width)
		b.audit(name, "dark", width)
	}
}

// showTenApplications replaces the status with one of installed proxies, which a test cannot have without root.
func (b *browserTab) showTenApplications() {
	b.t.Helper()
	var view webui.View
	names := strings.Fields("analytics blog chat customer-portal-staging-eu-central forum mail photos shop tickets wiki")
	for i, name := range names {
		scale := uint64(1) << (2 * (i * 7 % 10))
		view.Maps = append(view.Maps, webui.Map{Name: name, InSync: []string{}, Size: wire.MapSize{Keys: int(9 * scale), Bytes: int64(2100 * scale)}})

		traffic := &wire.ProxyTraffic{
			Clients:           uint32(3 + i*i),
			CommandsPerSecond: float64(scale) / 2.5,
			TopCommands:       map[string]uint64{"get": 11 * scale, "evalsha": 6 * scale, "set": 4 * scale, "zrangebyscore": 2 * scale, "ping": scale},
		}
		if i%4 == 2 {
			traffic.Errors = map[string]uint64{"OOM": 1204, "UNAVAILABLE": 12, "WRONGTYPE": 1}
		}

		for _, node := range []string{"app1", "app2"} {
			activity := wire.ProxyActivity{Map: name, Name: name, Node: node, State: wire.ProxyServing, Traffic: traffic}
			view.Proxies = append(view.Proxies, webui.MapProxy{ProxyActivity: activity, Health: webui.Healthy})
		}
	}
	view.Proxies[3].State = wire.ProxyUnresponsive
	view.Proxies[3].Health = webui.Failure
	view.Proxies[3].Traffic = nil

	fake, err := json.Marshal(view)
	require.NoError(b.t, err)
	resolve[bool](b, fmt.Sprintf(`(async ({ maps, proxies }) => {
		const realFetch = fetch;
		const view = await (await fetch(location.origin + "/page/view")).json();
		window.fetch = async (url, options) => String(url).includes("page/view") ? Response.json({ ...view, maps, proxies }) : realFetch(url, options);
		return true;
	})(%s)`, fake))
	b.await("#applications", "wiki")
}
