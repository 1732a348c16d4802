//go:build full

package e2e

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/chromedp/cdproto/emulation"
	"github.com/chromedp/chromedp"
	"github.com/stretchr/testify/require"
)

// primarySelector selects the cell that shows the first map's primary.
const primarySelector = "#maps tbody td:nth-child(2)"

// stopPolling suppresses the web UI's refresh timers longer than 250 ms, after which only an event can update the page.
// resumePolling undoes that.
const (
	stopPolling = `(start => {
		window.setTimeout = (run, ms) => (run.name === "poll" && ms > 250 ? void (document.body.dataset.still = "") : start(run, ms));
		window.goOn = () => { window.setTimeout = start; return document.dispatchEvent(new Event("visibilitychange")); };
	})(setTimeout.bind(window)), true`
	resumePolling = "window.goOn()"
)

// trackLayoutShifts is a script that records in window.moved every element below the diagram that moves after a DOM
// change, in any view. It returns whether the page fits the window's width.
const trackLayoutShifts = `(() => {
	const all = [...document.querySelectorAll("#recent, #advice, section, figure, canvas, tr, td, #data-panes")];
	const sections = [...document.querySelectorAll("[data-view]")];
	const display = (view) => sections.forEach((s) => { s.hidden = s.dataset.view !== view; });
	const place = (e) => (({ x, y }) => (x + scrollX).toFixed(1) + " " + (y + scrollY).toFixed(1))(e.getBoundingClientRect());
	let fits = true;
	const measure = () => {
		const current = sections.find((s) => !s.hidden).dataset.view, places = new Map();
		for (const view of new Set(sections.map((s) => s.dataset.view))) {
			display(view);
			for (const e of all) if (e.checkVisibility()) places.set(e, place(e));
			fits &&= document.documentElement.scrollWidth <= innerWidth;
		}
		display(current);
		return places;
	};

	window.observer?.disconnect();
	const first = measure();
	window.moved = new Set();
	window.observer = new MutationObserver(() => {
		for (const [e, now] of measure()) {
			if (now !== first.get(e)) moved.add((e.id || e.dataset.column || e.tagName) + " from " + first.get(e) + " to " + now);
		}
		observer.takeRecords(); // caused by measure
	});
	observer.observe(document.body, { subtree: true, childList: true, attributes: true, characterData: true });
	return fits;
})()`

// watchLayout sets the window's width in pixels and runs [trackLayoutShifts].
func (b *browserTab) watchLayout(width int64) {
	b.t.Helper()
	b.resize(width)
	require.True(b.t, run[bool](b, trackLayoutShifts), "the page is wider than the window")
}

// awaitFailover waits until the web UI shows the failed node, the new primary and the impact on clients.
func (b *browserTab) awaitFailover(dead, serving string) {
	b.t.Helper()
	b.await("#health", dead+" is down")
	b.await("#boxes .gone", dead)
	b.await("#boxes [data-role=primary]", serving)
	b.await("#recent", serving+" took over from "+dead)
	b.await("#recent", "ms after its last heartbeat")
	b.await("#recent", "No acknowledged write was lost.")
	b.await("#waits .changes", "failover")

	b.openView("Events")
	b.await("#health-badge", "Cluster needs attention")
	b.await("#history .change", "failover from "+dead)
	b.await("#history .change", "until declared down")
	b.await("#history .change .took", "measured") // whether or not requests waited
	b.openView("Overview")
	b.await("#recent-wait", "measured")
}

// After killing the primary, the web UI must show its successor within a second. That cannot be timed on a busy host,
// so it is tested in two parts. This test shows that the web UI waits at most 250 ms after an event, and the
// integration tests show that the event and the status are available 300 ms after a crash.
//
// Nothing below the diagram may move, on a wide screen or, in a second failover, on a phone.
func TestWebUI_ShowsFailoverAfterKill(t *testing.T) {
	f := startSerialCluster(t, unencrypted)
	b := openTab(t, f.MonitorURL())
	require.Zero(t, f.client("put", "a", "1").code)
	b.await("#health", "Cluster is healthy")
	b.await("#capacity", "Memory for all maps on app1")
	b.await("#capacity-usage", "iB used (0%)")
	b.openView("Keys")
	b.await("#data-keys", "a\n1")
	b.openView("Events")
	b.await("#history", "app2")
	b.openView("Nodes")
	b.await(primarySelector, "app1")
	f.await("the heartbeat chart begins with a sample", func() bool {
		return run[bool](b, `(c => {
			const pixel = new OffscreenCanvas(1, 1).getContext("2d"); // reading c repeatedly would log a warning
			pixel.drawImage(c, 0, 1 - c.height);
			return pixel.getImageData(0, 0, 1, 1).data[3] > 0;
		})(document.querySelector("#nodes canvas"))`)
	})

	b.watchLayout(1440)
	b.click("Kill: app1")
	b.await("#confirm-text", "app2 would take over map default, and no acknowledged write would be lost.")
	run[bool](b, stopPolling)
	b.await("body[data-still] "+primarySelector, "app1")
	b.click("Kill app1")
	b.await(primarySelector, "app2")
	run[bool](b, resumePolling)
	b.await("#toast", "killed app1")
	b.openView("Overview")
	b.await("#summary", "app2 serves map default, but no failover is possible for it now.")
	b.awaitFailover("app1", "app2")
	b.await("#line", " 0 failed, longest ")
	b.await("#period", "Reported by servers and clients")
	f.start("app1")
	b.await("#health", "Cluster is healthy")
	require.Empty(t, run[[]string](b, "[...window.moved]"))

	b.watchLayout(390)
	b.click("Kill the primary")
	b.click("Kill app2")
	b.awaitFailover("app2", "app1")
	f.start("app2")
	b.await("#health", "Cluster is healthy")
	require.Empty(t, run[[]string](b, "[...window.moved]"))
	f.checkConsistency()
	b.requireLossShownAfterSwitchover()
	b.requireWaitTexts()
	b.requireFailureHint()
	b.requireOldFailuresSetApart()
	b.requireNoOverlap()
	require.Empty(t, b.consoleErrors())
}

// checkLayout is a script that draws several topologies at several widths, with a burst of failovers in the charts.
// It stores each exception and overlap in window.faults, and the last failover of a dropped map in window.dropped.
// It does not yield while drawing, so the real status cannot interfere.
const checkLayout = `Promise.all([
	fetch("/page/view").then((r) => r.json()), import("./page/topology.js"), import("./page/requests.js"), import("./page/failover.js"),
]).then(([view, { renderTopology }, { renderRequests }, { renderLastFailover }]) => {
	const faults = window.faults = [], meter = { writes: () => 1, isInUse: (node, path) => node === "app1" && path === "monitor" };
	const check = (where, selector) => {
		const all = [...document.querySelectorAll(selector)].map((e) => [e, e.getBoundingClientRect()]);
		if (all.length < 2) faults.push(where + ": nothing matches " + selector);
		all.forEach(([e, a], i) => all.slice(0, i).forEach(([f, b]) => {
			const overlap = Math.min(Math.min(a.right, b.right) - Math.max(a.left, b.left), Math.min(a.bottom, b.bottom) - Math.max(a.top, b.top));
			if (overlap > 0.5 && e.textContent + f.textContent) faults.push(where + ": " + e.textContent + " overlaps " + f.textContent);
		}));
	};
	const copies = (n, first, prefix) => Array.from({ length: n }, (_, i) => ({ ...first, name: prefix + (i + 1) }));
	const changes = [0, 1, 2, 4, 7, 9.5].map((s, id) => ({
		id, kind: id % 2 ? "forced-failover" : "failover", from: "app1", to: ["app2"], maps: 1, map: "orders",
		at: new Date(Date.parse(view.last_hour.end) - s * 1000),
	}));
	for (const width of [40, 700, innerWidth]) {
		document.body.style.width = width + "px";
		for (const [monitors, nodes, witness] of [[1, 2], [2, 2, { name: "bucket", reachable: true }], [5, 9]]) {
			renderTopology({ ...view, witness, monitors: copies(monitors, view.monitors[0], "m"), nodes: copies(nodes, view.nodes[0], "app") }, meter);
			const where = [width, monitors, nodes].join("/");
			check(where, "#boxes li, #wires text");
			check(where, "#boxes li > span");
			if (document.querySelectorAll("#wires .head.request").length !== 2 * monitors) faults.push(where + ": a proxy has no route");
		}
		renderTopology(view, { ...meter, isInUse: (node, path) => node === "app1" && path === "direct" });
		if (document.querySelectorAll("#wires .dots.request").length !== 1) faults.push(width + ": an idle route is animated");
		renderRequests({ last_hour: { ...view.last_hour, step_seconds: 1, steps: view.last_hour.steps.slice(-10) }, changes }, {});
		if (width > 40) check(width, "#waits .changes > *, #waits .most");
	}
	renderLastFailover({ ...view, changes });
	window.dropped = document.getElementById("recent-what").textContent;
}).catch((e) => { window.faults = [String(e.stack)]; }).finally(() => { document.body.dataset.checked = ""; }), true`

// requireNoOverlap runs [checkLayout]. The primary must be app1.
func (b *browserTab) requireNoOverlap() {
	b.t.Helper()
	run[bool](b, checkLayout)
	b.await("body[data-checked]", "Understudy")
	require.Empty(b.t, run[[]string](b, "window.faults"))
	require.Equal(b.t, "app2 took over map orders (since deleted) from app1.", run[string](b, "window.dropped"))
}

// requireLossShownAfterSwitchover renders a forced failover followed by a switchover, and checks that the data loss is
// shown for an hour. Rendering and reading happen in one step, so the real status cannot interfere.
func (b *browserTab) requireLossShownAfterSwitchover() {
	b.t.Helper()
	run[bool](b, `import("./page/failover.js").then(({ renderLastFailover }) => {
		const at = (time) => "2026-01-01T" + time + "Z";
		const changes = [
			{ kind: "switchover", map: "default", from: "app2", to: ["app1"], at: at("00:01:00") },
			{ kind: "forced-failover", map: "default", from: "app1", to: ["app2"], at: at("00:00:00"), loss: "3 writes were lost." },
		];
		window.losses = ["00:59:59", "01:00:00"].map((time) => {
			renderLastFailover({ maps: [], last_hour: { now: at(time) }, changes });
			return document.getElementById("recent-loss").textContent;
		});
		document.body.dataset.losses = "";
	}), true`)
	b.await("body[data-losses]", "Understudy")
	want := []string{"An earlier change may have lost writes.", "No acknowledged write was lost."}
	require.Equal(b.t, want, run[[]string](b, "window.losses"))
}

// requireWaitTexts checks that the page keeps the server's wording of a wait, and never breaks a line before its unit.
func (b *browserTab) requireWaitTexts() {
	b.t.Helper()
	for change, want := range map[string]string{
		`{}`:           "",
		`{ wait: "" }`: "",

		`{ wait: "no delayed request was measured" }`:           "no delayed request was measured",
		`{ wait: "a measured request took at least 1,090 ms" }`: "a measured request took at least 1,090\u00a0ms",

		`{ wait: "no measured request took longer than 26 ms, and 2 requests failed" }`: "no measured request took longer than 26\u00a0ms, and 2 requests failed",
	} {
		require.Equal(b.t, want, resolve[string](b, `import("./page/failover.js").then((m) => m.describeWait(`+change+`))`))
	}
}

// requireFailureHint checks that the overview says where to find the reason for failures, but only if there are any.
func (b *browserTab) requireFailureHint() {
	b.t.Helper()
	isShown := resolve[[]bool](b, `import("./page/requests.js").then((m) => [1, 0].map((failed) => {
		m.renderRequests({ last_hour: { requests: 1, failed, seconds: 1, step_seconds: 1, steps: [] } }, {});
		return !document.querySelector("#failure-hint").hidden;
	}))`)
	require.Equal(b.t, []bool{true, false}, isShown)
}

// requireOldFailuresSetApart checks that failures are not attributed to a later failover. They were counted by 00:10.
func (b *browserTab) requireOldFailuresSetApart() {
	b.t.Helper()
	for change, want := range map[string]string{
		`{ at: at("00:20"), duration_ms: 300 }`:    "3 failed before the failover,",
		`{ at: at("00:20"), duration_ms: 15_000 }`: "3 failed,", // The outage had begun.
		`{ at: at("00:20") }`:                      "3 failed,", // It may have.
		`{ at: at("00:05"), duration_ms: 300 }`:    "3 failed,",
		`{ at: at("00:25"), kind: "switchover" }`:  "3 failed before the switchover,",
	} {
		got := resolve[string](b, `import("./page/requests.js").then((m) => {
			const at = (time) => "2026-01-01T00:" + time + "Z";
			const hour = { requests: 9, failed: 3, seconds: 30, step_seconds: 10, steps: [{ failed: 3 }, {}, {}], end: at("00:30") };
			m.renderRequests({ last_hour: hour, changes: [{ id: 1, kind: "failover", from: "app1", to: ["app2"], ...`+change+` }] }, {});
			return document.querySelector("#line").textContent;
		})`)
		require.Contains(b.t, got, want, change)
	}
}

// The web UI reports when its server is down, and a node's web UI works without a monitor.
func TestWebUI_ReportsMonitorLoss(t *testing.T) {
	f := startBrowserCluster(t, unencrypted)
	b := openTab(t, f.MonitorURL())
	b.await("#health", "Cluster is healthy")
	f.kill("m1")
	b.await("#lost", "The monitor m1 is down")
	require.Contains(t, b.text("#lost"), "systemctl start understudy-monitor")
	b.await("#health-badge", "Status unknown")
	require.Equal(t, f.URL("app1")+"/", run[string](b, "document.querySelector('#lost a').href"))
	node := openTab(t, f.URL("app1"))
	node.await("#summary", "it is unknown whether a failover is possible")
	node.await("#boxes .monitor", "unreachable")
	node.openView("Nodes")
	node.await(primarySelector, "app1")
	node.openView("Events")
	node.await("#history", "no monitor responds")
	node.openView("Overview")
	f.start("m1")
	for _, b := range []*browserTab{b, node} {
		b.await("#health", "Cluster is healthy")
		require.Empty(t, b.text("#lost"))
	}
	node.openView("Events")
	node.await("#history", "app1 is the first primary")
	node.requireLocalDates()

	f.kill("app1")
	node.await("#lost", "The node app1 is down")
	b.await("#health", "app1 is down")
	f.kill("m1")
	b.await("#lost", "The monitor m1 is down")
	require.Equal(t, "Open the web UI at: app2", b.text("#lost-links"))
}

// A follower relays the leader's status, which must not make the banner blame the leader.
func TestWebUI_NamesLostFollower(t *testing.T) {
	f := startBrowserCluster(t, unencrypted, threeMonitors)
	leader, followers := f.leader()
	follower := fmt.Sprint("m", 1+slices.Index(f.MonitorURLs(), followers[0]))
	b := openTab(t, followers[0])
	b.await("#health", "Cluster is healthy")

	f.kill(follower)
	b.await("#lost", "is down")
	require.Contains(t, b.text("#lost-text"), "The monitor "+follower+" is down")
	require.Contains(t, b.text("#lost-links"), leader)
	require.NotContains(t, b.text("#lost-links"), follower)
}

// requireLocalDates checks the time of an event in a time zone whose date differs from UTC's.
func (b *browserTab) requireLocalDates() {
	b.t.Helper()
	_, err := chromedp.Call(b.ctx, emulation.SetTimezoneOverride, emulation.SetTimezoneOverrideParams{TimezoneID: "Pacific/Auckland"})
	require.NoError(b.t, err)

	require.Equal(b.t, "2026-01-01 09:30:00", resolve[string](b, `import("./page/history.js").then(({ EventLog }) => {
		const log = new EventLog();
		log.add({ id: 1e9, kind: "map-created", message: "created a map", at: "2025-12-31T20:30:00Z" });
		log.render();
		return document.querySelector("#history time").textContent;
	})`))
}

// With encryption, users log in and see only the data and actions that they are authorized for. The integration tests
// cover multiple monitors, which lose their leader on a busy host that also runs a browser.
func TestWebUI_RespectsPermissions(t *testing.T) {
	f := startBrowserCluster(t, encrypted)
	require.NoError(t, f.CreateMap(t.Context(), "orders"))
	b := openTab(t, "about:blank") // shared by all users, each at a different process
	login := func(addr, user string, perm ...string) {
		t.Helper()
		o := f.client(append([]string{"user", "add", user, "--can"}, perm...)...)
		require.Zero(t, o.code, o.stderr)
		b.show(strings.Replace(addr, "http://", "https://"+user+":"+strings.TrimSpace(o.stdout)+"@", 1))
		b.await("#summary", "no acknowledged write would be lost")
	}
	buttons := func() int { return run[int](b, "document.querySelectorAll('td button').length") }

	login(f.URL("app1"), "dan", "write", "--map", "orders")
	require.Equal(t, 1, run[int](b, "document.querySelectorAll('#maps tbody tr').length"))
	require.Contains(t, b.text("#boxes"), "serving")
	require.Empty(t, b.text("#invitation"))
	require.Empty(t, b.text("#numbers"))
	b.openView("Nodes")
	require.Contains(t, b.text("#maps"), "orders")
	require.Empty(t, b.text("#nodes table"))
	require.Zero(t, buttons())
	b.openView("Events")
	require.Empty(t, b.text("#history ol"))

	b.openView("Keys")
	b.await("#data", "This map has no keys.")
	b.click("New key")
	b.fill("#edit-key", "a")
	b.fill("#edit-value", "1")
	b.click("Save")
	b.await("#data-keys", "a\n1")

	login(f.MonitorURL(), "eve", "read")
	b.openView("Events")
	b.await("#history", "user eve now has read permission")
	b.openView("Nodes")
	require.Contains(t, b.text("#nodes"), "app2")
	require.Zero(t, buttons())
	b.openView("Keys")
	b.openKey("name")
	b.await("#key-value", "Robin Sample")
	require.Empty(t, b.text("#data-new")+b.text("#key-writes"))
	b.choose("#data-map", "orders")
	b.await("#data-keys", "a\n1")
	require.Equal(t, "#/keys?map=orders", run[string](b, "location.hash"))

	login(f.URL("app2"), "ann", "admin")
	dataPage{f, b}.checkBackWhileEditing()
	b.openView("Nodes")
	b.click("Switch over map orders")
	b.await("#confirm", "Change the primary of all maps on app1")
	b.click("Change the primary")
	f.await("the page shows an answer", func() bool {
		response := b.text("#toast")
		if strings.Contains(response, "Rejected: this monitor was suspended") {
			t.Skipf("the host paused, and the page does not repeat an order: %s", response)
		}
		return strings.Contains(response, "app2 took over maps default, orders from app1")
	})
	b.requireLeftBehindShown()
	b.openView("Events")
	b.await("#history", "switchover from app1 to app2 complete (manual, by ann)")
	require.Empty(t, b.consoleErrors())
}

// requireLeftBehindShown checks the message for a switchover that moved many maps, but not all.
func (b *browserTab) requireLeftBehindShown() {
	b.t.Helper()
	run[bool](b, `import("./page/admin.js").then(({ describeSwitchover, toast }) => toast(describeSwitchover({
		map: "default", from: "app1", to: "app2", moved: ["a", "b", "c"], left_behind: [{ map: "d", reason: "no standby" }],
	}))), true`)
	b.await("#toast", "app2 took over maps default, a, b and 1 more from app1. Left behind: map d (no standby)")
}
