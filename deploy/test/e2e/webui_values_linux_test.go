//go:build full

package e2e

import (
	"context"
	"fmt"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/testkit/testsize"
)

// valuesPage is the key browser on the map that shop/large.js has filled.
type valuesPage struct{ dataPage }

func startValuesPage(t *testing.T, length int) valuesPage {
	modules, err := filepath.Abs(filepath.Join(root, ".ci/node_modules"))
	require.NoError(t, err)
	axe := readAxe(t)

	f := startBrowserCluster(t, encrypted)
	require.NoError(t, f.CreateMap(t.Context(), "shop"))
	proxy := f.startLocalProxy("--map", "shop")

	ctx, cancel := context.WithTimeout(t.Context(), 2*requestTimeout)
	defer cancel()
	app := exec.CommandContext(ctx, "node", "shop/large.js", "redis://:"+proxy.password+"@"+proxy.address, strconv.Itoa(length))
	app.Env = append(os.Environ(), "NODE_PATH="+modules)
	output, err := app.CombinedOutput()
	require.NoError(t, err, "%s", output)

	o := f.client("user", "add", "reader", "--can", "read", "--map", "shop")
	require.Zero(t, o.code, o.stderr)

	address := strings.Replace(f.MonitorURL(), "http://", "https://reader:"+strings.TrimSpace(o.stdout)+"@", 1)
	b := openTab(t, "about:blank")
	b.show(address + "/#/keys?map=shop")
	b.await("#data-keys", "zset")
	run[bool](b, axe+"; true")
	return valuesPage{dataPage{f, b}}
}

func TestWebUI_ShowsWholeValues(t *testing.T) {
	testsize.FullOnly(t)
	p := startValuesPage(t, 250)
	p.checkPaging()
	p.checkWholeElement()
	p.checkBitmap()
	p.checkCommands()
	p.checkExpiry()
	require.Empty(t, p.consoleErrors())
}

// open opens a key, and waits for its value.
func (p valuesPage) open(key string) {
	p.t.Helper()
	resolve[bool](p.browserTab, fmt.Sprintf(`new Promise((resolve) => {
		addEventListener("hashchange", () => setTimeout(resolve, 0, true), { once: true });
		location.hash = %q;
	})`, "#/keys?map=shop&key="+url.QueryEscape(key)))
	p.await("#key-facts", "Revision")
}

func (p valuesPage) rows() []string {
	return run[[]string](p.browserTab, `[...document.querySelectorAll("#key-elements tbody tr")].map(e => e.innerText)`)
}

func (p valuesPage) checkPaging() {
	for key, name := range map[string]string{"list": "123", "set": "item 123", "hash": "item 123", "zset": "item 123", "stream": "124-0"} {
		p.open(key)
		seen := map[string]bool{}
		for i, position := range []string{"the first 100 of 250", "101 to 200 of 250", "201 to 250 of 250"} {
			if i > 0 {
				p.click("Next")
			}
			p.await("#key-position", position)
			for _, row := range p.rows() {
				seen[row] = true
			}
		}
		require.Len(p.t, seen, 250, key)

		p.click("Previous")
		p.await("#key-position", "101 to 200")
		p.open(map[bool]string{true: "set", false: "list"}[key == "list"])
		p.open(key)
		p.await("#key-position", "101 to 200")
		p.click("Last")
		p.await("#key-position", "151 to 250")

		p.fill("#key-lookup", "nothing")
		p.await("#key-position", "There is no such")
		p.fill("#key-lookup", name)
		p.await("#key-elements", "123")
		require.Len(p.t, p.rows(), 1, key)

		p.fill("#key-lookup", "")
		p.await("#key-position", "the first 100")
	}
	p.audit("values-page", "dark", 390)
}

func (p valuesPage) checkWholeElement() {
	p.open("odd")
	p.fill("#key-lookup", "a")
	p.await("#key-position", "There is no such field.")
	p.fill("#key-lookup", `a\xff`)

	p.click("Show all")
	p.await("#viewer-text", `<img src=x>"'\u202e\u001bxxx`)
	require.Zero(p.t, run[int](p.browserTab, "document.querySelectorAll('#data img, #viewer img').length"))
	p.click("Next")
	p.await("#viewer-position", "Showing 65,537 to 131,072 of")
	p.click("Last")
	p.await("#viewer-text", "xthe end")
	p.audit("values-element", "light", 390)
	p.click("Close the value")
}

func (p valuesPage) checkBitmap() {
	p.open("bitmap")
	p.await("#key-value", "01 00 00")
	p.click("Show all")
	p.await("#viewer-text", "00000000  01 00 00")
	p.click("Next")
	p.await("#viewer-text", "00001000  00 00 00 00 40")
	p.audit("values-bitmap", "dark", 1366)
	p.click("Close the value")
}

// checkCommands runs the suggested commands in a shell.
func (p valuesPage) checkCommands() {
	for _, key := range []string{"line\nbreak\\", "base64:_w", "understudy-redis/db3/key/report", "report", `-it's  "$HOME" <b>`} {
		p.open(key)
		script := `monitor=$1; understudy() { UNDERSTUDY_MONITOR=$monitor "$0" "$@"; }; ` + p.text("#key-command")
		o := p.cluster.run("sh", "-c", script, binaries.Client, strings.TrimPrefix(p.cluster.MonitorURL(), "http://"))
		require.Zero(p.t, o.code, "%s: %s", script, o.stderr)
		require.Len(p.t, o.stdout, 5<<19+len("the end"), script)
	}

	p.click("Show all")
	p.click("Last")
	p.await("#viewer-text", "the end")
	p.click("Close the value")
}

func (p valuesPage) checkExpiry() {
	o := p.cluster.client("put", "session", "v", "--map", "shop", "--ttl", "1h")
	require.Zero(p.t, o.code, o.stderr)
	p.open("session")
	p.await("#key-time", "TTL")

	o = p.cluster.client("put", "session", "v", "--map", "shop", "--ttl", "1s")
	require.Zero(p.t, o.code, o.stderr)
	p.await("#key-facts", "This key no longer exists. This was its value")
}
