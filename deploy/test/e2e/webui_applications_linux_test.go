//go:build full

package e2e

import (
	"encoding/json"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/gomodule/redigo/redis"
	"github.com/stretchr/testify/require"

	"understudy.example/deploy/internal/cluster"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/wire"
	"understudy.example/pkg/webui"
)

// An application uses its own map of an encrypted cluster, through a proxy that is not installed as a service.
func TestWebUI_ShowsApplications(t *testing.T) {
	testsize.FullOnly(t)
	axe := readAxe(t)

	f := startBrowserCluster(t, encrypted)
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
	require.Contains(t, b.text("#applications dl"), "redis-cli -p "+port+" --askpass slowlog get")
	b.auditEverywhere("applications-one")

	b.click("Browse keys of shop")
	b.await("#data-keys", "visits")

	b.openView("Applications")
	b.showTenApplications()
	require.Regexp(t, `app2\s+unresponsive\s+–\s+–\s+no report`, b.text("#applications article:nth-child(2) tbody"))
	b.await("#applications article:nth-child(2) .remedies", "app2: Rerun its installer on 10.0.0.2: sudo understudy proxy --install blog")
	run[bool](b, `document.querySelector("#applications details").open = true`)
	b.await("#applications dl", "sudo understudy redis cli analytics -- slowlog get")
	b.auditEverywhere("applications-ten")
	require.Empty(t, b.consoleErrors())
}

// Three proxies are started by hand. One restarts, another stops, and then the monitor fails. A node serves the page.
func TestWebUI_FollowsProxiesStartedByHand(t *testing.T) {
	testsize.FullOnly(t)
	if _, err := exec.LookPath("redis-cli"); err != nil {
		skipUnlessCI(t, "redis-cli is not in PATH")
	}
	axe := readAxe(t)
	f := startBrowserCluster(t, func(_ *fixture, o *cluster.Options) { o.Secure = false })

	const password = "a-password-for-the-test"
	passwordFile := filepath.Join(t.TempDir(), "password")
	require.NoError(t, os.WriteFile(passwordFile, []byte(password), 0o600))

	ports := map[string]string{}
	for name, flags := range map[string][]string{"guarded": {"--local-password-file", passwordFile}, "restarted": nil, "stopped": nil} {
		proxy, err := f.StartProxy(t.Context(), cluster.ProxyOptions{Name: name, Flags: flags})
		require.NoError(t, err)
		_, ports[name], err = net.SplitHostPort(proxy.Address)
		require.NoError(t, err)
	}

	b := openTab(t, f.URL("app2")+"/")
	run[bool](b, axe+"; true")
	b.openView("Applications")
	for _, port := range ports {
		b.await("#applications tbody", "port "+port)
	}

	// Each suggested command reaches the proxy that its heading names.
	shell := func(command string) string {
		cmd := exec.CommandContext(t.Context(), "sh", "-c", command)
		cmd.Stdin = strings.NewReader(password + "\n") // for --askpass
		output, err := cmd.CombinedOutput()
		require.NoError(t, err, "%s: %s", command, output)
		return string(output)
	}
	cli := map[string]string{}
	for name, port := range ports {
		command := run[string](b, `[...document.querySelectorAll("#applications h4")].find((h) => h.innerText.includes("port `+port+`"))
			.parentNode.querySelector("code").innerText`)
		require.Empty(t, strings.TrimSpace(shell(command)))

		cli[name] = strings.TrimSuffix(command, "slowlog get")
		require.Contains(t, shell(cli[name]+"info server"), "tcp_port:"+port)
	}
	require.NotContains(t, b.text("body"), password)
	require.NotContains(t, b.text("body"), passwordFile)

	require.NoError(t, f.Kill("stopped"))
	require.NoError(t, f.Kill("restarted"))
	require.NoError(t, f.Start("restarted"))
	f.awaitSlowly("the proxy has restarted", func() bool { return strings.Contains(shell(cli["restarted"]+"ping || true"), "PONG") })

	// The errors prove that the new process has reported.
	for _, command := range []string{
		"xgroup create s g 0 mkstream", "xgroup create s g 0", "xpending s missing", `eval "return redis.error_reply('SOLDOUT no seats')" 0`,
	} {
		shell(cli["restarted"] + command)
	}
	b.await("#applications tbody", "other 1")
	require.Regexp(t, `BUSYGROUP 1\s+NOGROUP 1\s+other 1`, b.text("#applications tbody"))
	require.Equal(t, 1, strings.Count(b.text("#applications tbody"), "port "+ports["restarted"]))

	requireRows := func() {
		t.Helper()
		b.await("#applications tbody", "not reporting")
		rows := b.text("#applications tbody")
		require.Regexp(t, `port `+ports["stopped"]+`\s+not reporting\s+since \d\d:\d\d:\d\d\s+–`, rows)
		require.Equal(t, 2, strings.Count(rows, "running"), rows)
		require.Equal(t, len(ports), strings.Count(rows, "port "), rows)
	}
	requireRows()
	require.NotContains(t, b.text("#applications details"), ports["stopped"])
	require.Empty(t, b.text("#applications-partial"))

	stopped := "default (port " + ports["stopped"] + ") on 127.0.0.1"
	b.openView("Overview")
	b.await("#problems", "The proxy "+stopped+" has stopped reporting")
	b.await("#problems", "Restart it on 127.0.0.1")
	require.Contains(t, f.client("status").stdout, stopped)
	b.openView("Events")
	b.await("#history", stopped+" is not reporting")
	b.openView("Applications")

	require.NoError(t, f.Kill("m1"))
	b.await("#applications-partial", "app2 cannot reach a monitor")
	requireRows()
	b.auditEverywhere("applications-without-monitor")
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
			commands := []webui.Suggestion{{Text: "Slow commands", Command: "sudo understudy redis cli " + name + " -- slowlog get"}}
			view.Proxies = append(view.Proxies, webui.MapProxy{ProxyActivity: activity, Health: webui.Healthy, Commands: commands})
		}
	}
	view.Proxies[3].State = wire.ProxyUnresponsive
	view.Proxies[3].Health = webui.Failure
	view.Proxies[3].Traffic = nil
	view.Proxies[3].Commands = nil
	view.Proxies[3].Remedy = webui.Suggestion{Text: "Rerun its installer on 10.0.0.2", Command: "sudo understudy proxy --install blog"}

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
