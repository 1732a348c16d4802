//go:build full

package e2e

import (
	"context"
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/chromedp/cdproto/emulation"
	"github.com/chromedp/chromedp"
	"github.com/stretchr/testify/require"

	"understudy.example/pkg/testkit/testsize"
)

var screenshotDir = flag.String("screenshots", "", "`directory` in which TestWebUI_IsAccessible saves every view")

// phoneHeight is the height in pixels that a browser leaves for the page on a small phone.
const phoneHeight = 550

// findViolations is a script that resolves to the serious and critical violations that axe-core finds.
const findViolations = `axe.run({ preload: false, resultTypes: ["violations"] }).then(({ violations }) => violations
	.filter((v) => ["serious", "critical"].includes(v.impact))
	.flatMap((v) => v.nodes.map((n) => v.id + ": " + n.target + ": " + n.failureSummary)))`

// findClipped is a script that returns the elements whose content is clipped or wider than the window. One-line
// previews of values and long names contain an ellipsis by design, and the name of an open key scrolls.
const findClipped = `[...document.querySelectorAll("body, body :not(.sr-only, .value, .key.long *, #key-name, " +
	"#data-breadcrumbs a, .proxy .name *, input, select)")]
	.filter((e) => e.checkVisibility() && (e === document.body || getComputedStyle(e).overflow !== "visible"))
	.filter((e) => e.scrollHeight > e.clientHeight + 1 || e.scrollWidth > e.clientWidth + 1)
	.map((e) => e.outerHTML.slice(0, 100))`

// readAxe returns the source of axe-core, or skips the test if it is not installed.
func readAxe(t *testing.T) string {
	t.Helper()
	axe, err := os.ReadFile(filepath.Join(root, ".ci/node_modules/axe-core/axe.min.js"))
	if err != nil {
		skipUnlessCI(t, "axe-core is not installed: run npm ci --prefix .ci")
	}
	return string(axe)
}

// No view has a serious violation or clipped text, whether the cluster is healthy or nodes are down.
func TestWebUI_IsAccessible(t *testing.T) {
	testsize.FullOnly(t)
	axe := readAxe(t)

	f := startBrowserCluster(t, unencrypted)
	b := openTab(t, f.MonitorURL())
	run[bool](b, axe+"; true")

	p := dataPage{f, b}
	p.set("config/flags/beta", "", "true")
	p.set("config/database", "", "none")
	p.set("config/database", "?ttl=2h", `{"host":"db.example.com","ports":[5432,5433]}`)
	b.await("#health", "Cluster is healthy")
	b.auditMachines()
	b.auditSessions(p)
	b.auditViews("healthy", "Read from")

	// The failover adds a timeline to the events.
	f.awaitConverged()
	f.kill("app1")
	b.await("#history .change", "failover from app1")
	b.openView("Overview")
	b.resize(390)
	b.await("#problems-title", "1 problem")
	b.await("#next-step", "Next step: Start app1")
	bottom := run[float64](b, "document.querySelector('#next-step').getBoundingClientRect().bottom + scrollY")
	require.Less(t, bottom, float64(phoneHeight), "the next step must be on the first screen")
	b.audit("failover-overview", "light", 1366)
	b.audit("failover-overview", "dark", 390)

	f.kill("app2")
	for _, text := range []string{"app1 is down", "app2 is down", "Impact", "Next step"} {
		b.await("#problems", text)
	}
	b.auditViews("outage", "all nodes are down. Showing revision")

	// A folder that was never loaded shows the reason instead of an empty table.
	b.openView("Keys")
	f.await("the keys view explains the outage", func() bool {
		return b.text("#data-source") == "The keys are unavailable, because all nodes are down."
	})
	require.Empty(t, b.text("#data-head")+b.text("#data-others"))
	b.audit("outage-no-keys", "light", 1366)
	b.audit("outage-no-keys", "dark", 390)
}

// auditSessions audits a list of long keys with a TTL.
func (b *browserTab) auditSessions(p dataPage) {
	b.t.Helper()
	const django = ":1:django.contrib.sessions.cache"
	p.set(django+"k3v9x0q7m2c8h5t1z6w4b0n8r2d7y5fa", "?ttl=336h", "\x80\x05\x95a\x94"+strings.Repeat("x", 230))
	p.set(django+"p8e1u6j4s0g9a3l7o2i5v1x8c4m6q0zt", "?ttl=24h", strings.Repeat(`{"cart":[17,42]}`, 200))
	p.set(":1:views:home", "", "1042")

	run[string](b, `location.hash = "#/keys?delimiter=:&prefix=:1:"`)
	b.await("#data-keys", "13 d 23 h")
	b.await("#data-keys", "views:\n1 key: home")
	b.await("#data-keys", `…a\x94xxx`)
	b.audit("healthy-sessions", "light", 1366)
	b.audit("healthy-sessions", "dark", 390)
}

// auditViews audits every view, ending with the events. state labels failures and screenshots, and keySource is the
// status line that the key browser must show.
func (b *browserTab) auditViews(state, keySource string) {
	b.t.Helper()
	for _, view := range []struct{ name, query, selector, text string }{
		{"overview", "", "#boxes", "app1"},
		{"applications", "", "#applications", "No proxy is reporting"},
		{"keys", "?prefix=config/&key=config/database", "#key-value", "5432"},
		{"nodes", "", "#nodes", "app1"},
		{"events", "", "#history", "app1"},
	} {
		run[string](b, fmt.Sprintf("location.hash = %q", "#/"+view.name+view.query))
		b.await(view.selector, view.text)
		if view.name == "keys" {
			b.await("#data-source", keySource)
		}

		// Colors and layout are independent, so two of the four combinations suffice.
		b.audit(state+"-"+view.name, "light", 1366)
		b.audit(state+"-"+view.name, "dark", 390)
	}
}

// audit checks the current view in a color scheme and at a width in pixels.
func (b *browserTab) audit(name, scheme string, width int64) {
	b.t.Helper()
	name = fmt.Sprintf("%s-%s-%d", name, scheme, width)
	ctx, cancel := context.WithTimeout(b.ctx, requestTimeout)
	defer cancel()

	media := emulation.SetEmulatedMediaParams{Features: []*emulation.MediaFeature{{Name: "prefers-color-scheme", Value: scheme}}}
	_, err := chromedp.Call(ctx, emulation.SetEmulatedMedia, media)
	require.NoError(b.t, err)
	b.resize(width)

	require.Empty(b.t, resolve[[]string](b, findViolations), name)
	require.Empty(b.t, run[[]string](b, findClipped), name)

	if *screenshotDir != "" {
		png, err := chromedp.Run(ctx, chromedp.FullScreenshot(100))
		require.NoError(b.t, err)
		require.NoError(b.t, os.WriteFile(filepath.Join(*screenshotDir, name+".png"), png, 0o600))
	}
}
