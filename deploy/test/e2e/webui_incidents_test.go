//go:build full

package e2e

import (
	"fmt"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/testkit/testsize"
)

func TestWebUI_AsksAgainIfKillBecomesUnsafe(t *testing.T) {
	f := startBrowserCluster(t, unencrypted)
	b := openTab(t, f.MonitorURL())
	openDialog := func() {
		b.await("#health", "Cluster is healthy")
		run[bool](b, `!document.querySelector("#invitation button").focus()`)
		b.click("Kill the primary")
		b.await("#confirm-text", "app2 would take over")
	}

	for stopped, impact := range map[string]string{"app2": "No node would take over", "m1": "Without a monitor, no node takes over"} {
		openDialog()
		f.kill(stopped)
		b.await("#confirm-text", impact)
		b.click("Kill app1")
		b.await("#confirm-notice", "nothing was done")
		b.click("Cancel")
		f.start(stopped)
	}

	openDialog()
	b.click("Kill app1")
	b.await("#health", "app1 is down")
	b.await("#state:has(#invitation :disabled)", "app1 is down")
	require.Equal(t, "state", run[string](b, "document.activeElement.id"))
}

// recordBadges is a script that collects every text of the health badge in window.badges.
const recordBadges = `(badge => {
	window.badges = new Set();
	new MutationObserver(() => badges.add(badge.textContent)).observe(badge, { childList: true });
	setInterval(() => document.dispatchEvent(new Event("visibilitychange")), 100); // polls as often as possible
	return true;
})(document.querySelector("#health-badge"))`

func TestWebUI_FollowsMonitorRestart(t *testing.T) {
	f := startBrowserCluster(t, unencrypted)
	b := openTab(t, f.MonitorURL())
	b.await("#health", "Cluster is healthy")
	f.kill("m1")
	b.await("#lost-links", "app1")

	// The banner keeps its elements through several polls, and stays in view.
	b.resize(390)
	require.True(t, resolve[bool](b, `new Promise((resolve) => {
		const link = document.querySelector("#lost a");
		link.focus();
		getSelection().selectAllChildren(document.querySelector("#lost code"));
		scrollTo(0, 1e6);
		setTimeout(() => resolve(document.activeElement === link && String(getSelection()).startsWith("systemctl") &&
			scrollY > 0 && document.querySelector("#lost").getBoundingClientRect().top >= 0), 2500);
	})`))

	// The nodes are silent, so the monitor's start lasts until they resume.
	run[bool](b, recordBadges)
	require.NoError(t, f.Suspend("app1"))
	require.NoError(t, f.Suspend("app2"))
	f.start("m1")
	f.await("the page shows a status", func() bool { return run[bool](b, `badges.has("Starting") || badges.has("Requests are failing")`) })
	require.NoError(t, f.Resume("app1"))
	require.NoError(t, f.Resume("app2"))
	b.await("#health", "Cluster is healthy")
	if !f.paused() {
		require.True(t, run[bool](b, `badges.has("Starting")`))
	}
}

func TestWebUI_BlamesMonitorForUnregisteredStandby(t *testing.T) {
	f := startBrowserCluster(t, unencrypted)
	b := openTab(t, f.URL("app1"))
	f.kill("app2")
	b.await("#problems", "Writes have one replica")
	f.kill("m1")
	f.start("app2")

	b.await("#boxes", "not replicating")
	require.NotContains(t, b.text("#boxes"), "spare")
	require.Contains(t, b.text("#problems"), "Start the monitors")
	require.NotContains(t, b.text("#problems"), "MTU")
}

func TestWebUI_ListsEachSwitchoverOnce(t *testing.T) {
	testsize.FullOnly(t)
	const maps = 36 // so that the switchovers have over 200 events
	f := startBrowserCluster(t, unencrypted)
	for i := range maps - 1 {
		require.NoError(t, f.CreateMap(t.Context(), fmt.Sprint("map", i)))
	}
	b := openTab(t, f.MonitorURL()+"/#/events")

	var want []string
	for _, move := range [][2]string{{"app1", "app2"}, {"app2", "app1"}, {"app1", "app2"}} {
		b.await("#health-badge", "Cluster is healthy")
		o := f.client("switchover", "--to", move[1])
		require.Zero(t, o.code, o.stderr)
		want = append([]string{fmt.Sprintf("%d maps: switchover from %s to %s", maps, move[0], move[1])}, want...)
		b.await("#history .change", want[0])
	}

	require.Equal(t, want, run[[]string](b, `[...document.querySelectorAll("#history .change > p:first-of-type")]
		.map((p) => p.textContent.replace(/ complete.*/, ""))`))
	require.Contains(t, b.text("#history"), "app1 is the first primary")

	// Midnight passes.
	require.Len(t, b.text("#history time"), len("15:04:05"))
	run[bool](b, `(Real => !!(window.Date = class extends Real {
		constructor(...args) { super(...(args.length ? args : [Date.now()])); }
		static now() { return Real.now() + 86400e3; }
	}))(Date)`)
	b.await("#history time", "-")

	b.openView("Nodes")
	b.resize(320)
	require.Empty(t, run[[]string](b, `[...document.querySelectorAll("#nodes td, #maps td")]
		.filter((td) => td.scrollWidth > td.clientWidth + 6).map((td) => td.dataset.column)`), "a column reaches into the next")
}

func TestWebUI_HidesOtherMapsFromReader(t *testing.T) {
	testsize.FullOnly(t)
	f := startBrowserCluster(t, encrypted)
	for _, name := range []string{"shop", "payroll"} {
		require.NoError(t, f.CreateMap(t.Context(), name))
		require.Zero(t, f.client("put", "--map", name, name+"-key", "1").code)
	}
	require.Zero(t, f.client("map", "set", "payroll", "--limit", "77MiB").code)
	f.startLocalProxy("--map", "payroll")
	o := f.client("user", "add", "reader", "--can", "read", "--map", "shop")
	require.Zero(t, o.code, o.stderr)

	b := openTab(t, "about:blank")
	for _, address := range []string{f.MonitorURL(), f.URL("app2")} {
		b.show(strings.Replace(address, "http://", "https://reader:"+strings.TrimSpace(o.stdout)+"@", 1))
		b.await("#summary", "serves map shop")
		b.openView("Keys")
		b.openKey("shop-key")

		for _, view := range []string{"Keys", "Overview", "Applications", "Nodes", "Events"} {
			b.openView(view)
			require.NotRegexp(t, "payroll|77.0 MiB", run[string](b, "document.body.textContent"), view)
			buttons := run[[]string](b, `[...document.querySelectorAll("button")].filter((e) => e.checkVisibility()).map((e) => e.textContent)`)
			require.Subset(t, []string{"Close", "Inspect"}, buttons, view)
		}
		require.NotContains(t, resolve[string](b, `fetch(location.origin + "/page/view").then((r) => r.text())`), "payroll")
	}
	require.Empty(t, b.consoleErrors())
}
