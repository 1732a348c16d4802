//go:build full

package e2e

import (
	"encoding/json"
	"fmt"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/wire"
	"understudy.example/pkg/webui"
)

// describeProxies is a script that returns, for each box of proxies, its title, its number of rows, and the rows that
// do not report "serving".
const describeProxies = `[...document.querySelectorAll("#boxes .proxies")].map((box) => {
	const rows = [...box.querySelectorAll(".proxy")].map((row) => [...row.children].map((e) => e.textContent).join(" "));
	return [box.firstChild.textContent + " " + rows.length, ...rows.filter((row) => !row.endsWith(" serving"))].join(", ");
})`

// findProxyOverlaps is a script that returns the boxes that overlap a list of proxies, the texts that leave their
// list, and the faults whose state is not visible.
const findProxyOverlaps = `[...document.querySelectorAll("#boxes .proxies")].flatMap((list) => {
	const a = list.getBoundingClientRect();
	const where = (selector, root, test) => [...root.querySelectorAll(selector)].filter((e) => e !== list && test(e.getBoundingClientRect()));
	return [
		...where("#boxes li:not(.machine), .machine span, #words", document, (b) => b.left < a.right && b.right > a.left && b.top < a.bottom && b.bottom > a.top),
		...where("span:not(.sr-only)", list, (b) => b.left < a.left || b.right > a.right || b.bottom > a.bottom),
		...where("[data-health=failure] > :last-child", list, (b) => b.width < 20),
		...[...list.querySelectorAll(".proxy, .title")].filter((e) => e.scrollWidth > e.clientWidth),
	].map((e) => e.textContent);
})`

// locateBoxes is a script that returns the position and size of every box within the diagram.
const locateBoxes = `[...document.querySelectorAll("#boxes li")].map((e) => e.style.cssText)`

// fakeProxies returns count proxies, of which the last faulty ones are unresponsive.
func fakeProxies(prefix string, count, faulty int) []webui.Proxy {
	proxies := []webui.Proxy{}
	for i := range count {
		p := webui.Proxy{Name: fmt.Sprint(prefix, i+1), State: wire.ProxyServing, Health: webui.Healthy}
		if i >= count-faulty {
			p.State = wire.ProxyUnresponsive
			p.Health = webui.Failure
		}
		proxies = append(proxies, p)
	}
	return proxies
}

// The diagram lists the proxies of each machine, and draws their routes to the primary. The cases run in order, because
// the page remembers the proxies of a node that goes down.
func TestWebUI_ShowsProxies(t *testing.T) {
	testsize.FullOnly(t)
	axe := readAxe(t)
	b := openTab(t, startBrowserCluster(t, unencrypted).MonitorURL())
	run[bool](b, axe+"; true")
	b.await("#health", "Cluster is healthy")

	const long = "customer-portal-staging-"
	var previous []string
	for _, c := range []struct {
		name, nodes, monitors string
		hasBucket             bool
		proxies               [][]webui.Proxy // by node
		want                  []string
		wantRoutes            int  // solid arrows
		wantSameBoxes         bool // as in the previous case
	}{
		{
			name: "never seen", nodes: "!a b", monitors: "!a b c", proxies: [][]webui.Proxy{nil, fakeProxies("shop", 1, 0)},
			want: []string{"Proxies unknown 0", "Proxies 1"}, wantRoutes: 1,
		},
		{
			name: "one", nodes: "a b", monitors: "a b c", proxies: [][]webui.Proxy{fakeProxies("shop", 1, 0)},
			want: []string{"Proxies 1", "No proxies 0"}, wantRoutes: 1,
		},
		{
			name: "two", nodes: "a b", monitors: "a b", hasBucket: true,
			proxies: [][]webui.Proxy{fakeProxies("shop", 2, 1), fakeProxies("shop", 1, 0)},
			want:    []string{"Proxies 2, shop2 unresponsive", "Proxies 1"}, wantRoutes: 2,
		},
		{
			name: "down", nodes: "!a b", monitors: "!a b", hasBucket: true, proxies: [][]webui.Proxy{nil, fakeProxies("shop", 1, 0)},
			want: []string{"Proxies 2, shop1 unknown, shop2 unknown", "Proxies 1"}, wantRoutes: 1, wantSameBoxes: true,
		},
		{
			name: "ten", nodes: "a b", monitors: "a b c", proxies: [][]webui.Proxy{fakeProxies(long, 10, 1), fakeProxies(long, 10, 0)},
			want: []string{"Proxies 10, " + long + "10 unresponsive", "Proxies 10"}, wantRoutes: 2,
		},
		{
			name: "hundred", nodes: "a b c", monitors: "a b c",
			proxies: [][]webui.Proxy{fakeProxies("p", 100, 1), fakeProxies("p", 100, 0), fakeProxies("p", 100, 11)},
			want: []string{
				"Proxies 10, p100 unresponsive", "Proxies 10",
				"Proxies 10, p90 p91 p92 p93 p94 p95 p96 p97 p98 unresponsive, 91 more 2 faulty",
			},
			wantRoutes: 3,
		},
		{
			name: "host", nodes: "a a", monitors: "a", proxies: [][]webui.Proxy{fakeProxies("shop", 2, 1)},
			want: []string{"Proxies 2, shop2 on app1 unresponsive"},
		},
		{name: "none", nodes: "a b", monitors: "a b c"},
	} {
		proxies, err := json.Marshal(c.proxies)
		require.NoError(t, err)
		run[bool](b, fmt.Sprintf("window.fakeProxies = %s, true", proxies))
		resolve[bool](b, fmt.Sprintf(fakeTopology, c.name, c.nodes, c.monitors, c.hasBucket))
		b.await("#source", "Reported by "+c.name)

		// Consecutive unresponsive proxies share the word.
		got := strings.ReplaceAll(strings.Join(run[[]string](b, describeProxies), "\n"), " unresponsive, p", " p")
		require.Equal(t, strings.Join(c.want, "\n"), got, c.name)
		require.Equal(t, c.wantRoutes == 0, b.text("#boxes .clients") != "", c.name)
		if c.wantRoutes > 0 {
			require.Equal(t, c.wantRoutes, run[int](b, `document.querySelectorAll("#wires .head.request").length`), c.name)
		}

		b.audit("proxies-"+c.name, "light", 1200)
		require.Empty(t, run[[]string](b, findProxyOverlaps), c.name)
		b.audit("proxies-"+c.name, "dark", 360)
		require.Empty(t, run[[]string](b, findProxyOverlaps), c.name)

		boxes := run[[]string](b, locateBoxes)
		if c.wantSameBoxes {
			require.Equal(t, previous, boxes, c.name)
		}
		previous = boxes
	}
	require.Empty(t, b.consoleErrors())
}
