package e2e

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// primaryOnPage is where the page names the primary of the first map.
const primaryOnPage = "#maps tbody td:nth-child(2)"

// stopPolling drops the page's timers for its next view if they are longer than 250 ms. Once it has
// dropped one, only an event can change the page. goOn undoes that.
const (
	stopPolling = `(start => {
		window.setTimeout = (run, ms) => (run.name === "read" && ms > 250 ? void (document.body.dataset.still = "") : start(run, ms));
		window.goOn = () => { window.setTimeout = start; return document.dispatchEvent(new Event("visibilitychange")); };
	})(setTimeout.bind(window)), true`
	goOn = "window.goOn()"
)

// The primary is killed by the page, which shows the next one within a second. The clock of a busy
// machine cannot prove that, so it has two parts. Here, the page waits at most 250 ms after an event.
// In package bubble, the event and the view are there 300 ms after a crash.
func TestAKillByThePage(t *testing.T) {
	f := startClusterAlone(t, unencrypted)
	b := openTab(t, f.MonitorURL())
	require.Zero(t, f.client("-put", "a=1").code)
	b.await("#health", "All is well")
	b.await(primaryOnPage, "app1")
	b.click("Kill: app1")
	b.await("#order-text", "app2 would take over map default, and no acknowledged write would be lost.")
	run[bool](b, stopPolling)
	b.await("body[data-still] "+primaryOnPage, "app1")
	b.click("Kill app1")
	b.await(primaryOnPage, "app2")
	run[bool](b, goOn)
	b.await("#answer", "killed app1")
	b.await("#summary", "app2 serves map default, but no failover is possible for it now.")
	b.await("#changes", "until declared down")
	b.await("#recent", "Failover: app2 took over map default in")
	b.await("#line", " 0 failed, longest ")
	f.start("app1")
	b.await("#health", "All is well")
	// A minute later by the monitor's clock, the failover is no longer on top.
	run[bool](b, `import("/page/history.js").then(({History: {prototype: p}}) => { const show = p.showRecent; p.showRecent = function (now) { show.call(this, now + 60000); }; }), true`)
	b.await("body:has(#recent[hidden]) #changes", "until declared down")
	require.Empty(t, b.reported())
	f.settled()
}

// The page of a process that is gone says so. That of a node works without a monitor.
func TestThePageOfALostMonitor(t *testing.T) {
	f := startClusterAlone(t, unencrypted)
	b := openTab(t, f.MonitorURL())
	b.await("#health", "All is well")
	f.kill("m1")
	b.await("#lost", "does not answer")
	require.Equal(t, f.URL("app1")+"/", run[string](b, "document.querySelector('#lost a').href"))
	node := openTab(t, f.URL("app1"))
	node.await("#summary", "No monitor answers app1")
	node.await(primaryOnPage, "app1")
	f.start("m1")
	for _, b := range []*browserTab{b, node} {
		b.await("#health", "All is well")
		require.Empty(t, b.text("#lost"))
	}
	node.await("#history", "app1 is the first primary")
}

// With encryption people log in. They see what they may see, and get the orders that they may give.
// Several monitors are tested in package bubble: beside a browser, a busy machine makes them lose their leader.
func TestThePageShowsWhatAUserMaySee(t *testing.T) {
	f := startClusterAlone(t, encrypted)
	require.NoError(t, f.CreateMap(t.Context(), "orders"))
	b := openTab(t, "about:blank") // one for all users: each logs in at another process
	login := func(at, user string, right ...string) {
		t.Helper()
		o := f.client(append([]string{"-add-user", user, "-can"}, right...)...)
		require.Zero(t, o.code, o.stderr)
		b.show(strings.Replace(at, "http://", "https://"+user+":"+strings.TrimSpace(o.stdout)+"@", 1))
		b.await("#summary", "no acknowledged write would be lost")
	}
	buttons := func() int { return run[int](b, "document.querySelectorAll('td button').length") }

	login(f.URL("app1"), "dan", "write", "-map", "orders")
	require.Equal(t, 1, run[int](b, "document.querySelectorAll('#maps tbody tr').length"))
	require.Contains(t, b.text("#maps"), "orders")
	require.Empty(t, b.text("#nodes")+b.text("#history")+b.text("#numbers"))
	require.Zero(t, buttons())

	b.await("#data", "This map has no keys.")
	b.drop([]byte("a=1\n"))
	b.click("Set 1 key")
	b.await("#data-keys", "a\n1")

	login(f.MonitorURL(), "eve", "read")
	b.await("#history", "joined at")
	require.Contains(t, b.text("#nodes"), "app2")
	require.Zero(t, buttons())
	b.openKey("name")
	b.await("#key-value", "Robin Sample")
	require.Empty(t, b.text("#data-writes")+b.text("#key-writes"))
	b.drop([]byte("a=1\n"))
	b.await("#answer", "you may not write to this map")

	login(f.URL("app2"), "ann", "admin")
	b.click("Switch over map default")
	b.click("Change the primary")
	f.await("the page shows an answer", func() bool {
		answer := b.text("#answer")
		if strings.Contains(answer, "Not done: this monitor was suspended") {
			t.Skipf("the machine has paused, and the page does not repeat an order: %s", answer)
		}
		return strings.Contains(answer, "app2 took over map default from app1 in epoch ")
	})
	b.await("#changes", "switchover from app1 to app2 complete (operator, by ann)")
	require.Empty(t, b.reported())
}
