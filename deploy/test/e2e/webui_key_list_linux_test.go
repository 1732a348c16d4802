//go:build full

package e2e

import (
	"fmt"
	"strings"
	"testing"

	"github.com/gomodule/redigo/redis"
	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/kv/redisformat"
	"understudy.example/pkg/testkit/testsize"
)

// The key list, its form and the count of keys agree with what a Redis client sees.
func TestWebUI_ListsKeysAsRedisClientsDo(t *testing.T) {
	testsize.FullOnly(t)
	axe := readAxe(t)

	f := startBrowserCluster(t, encrypted)
	require.NoError(t, f.CreateMap(t.Context(), "shop"))
	proxy := f.startLocalProxy("--map", "shop")
	conn, err := redis.DialContext(t.Context(), "tcp", proxy.address, redis.DialPassword(proxy.password))
	require.NoError(t, err)
	defer conn.Close()

	writer := f.client("user", "add", "writer", "--can", "write", "--map", "shop")
	require.Zero(t, writer.code, writer.stderr)
	b := openTab(t, "about:blank")
	b.show(strings.Replace(f.MonitorURL(), "http://", "https://writer:"+strings.TrimSpace(writer.stdout)+"@", 1) + "/#/applications")
	run[bool](b, axe+"; true")

	p := keyListPage{dataPage{f, b}, conn}
	p.checkCounts()
	p.checkNewKey()
	p.checkEmptyDatabase()
	p.checkStreamJSON()
	p.checkRejectedNames()
	p.checkEscapedNames()
	p.checkEscapesRoundTrip()
	p.checkPosition(1366)
	p.checkPosition(390)
	p.checkLongNames()
	p.checkCountAfterFailover()
}

type keyListPage struct {
	dataPage
	conn redis.Conn
}

func (p keyListPage) do(command string, args ...any) any {
	p.t.Helper()
	reply, err := p.conn.Do(command, args...)
	require.NoError(p.t, err)
	return reply
}

func (p keyListPage) visit(hash string) {
	run[string](p.browserTab, fmt.Sprintf("location.hash = %q", hash))
}

func (p keyListPage) field(selector string) string {
	return run[string](p.browserTab, fmt.Sprintf("document.querySelector(%q).value", selector))
}

func (p keyListPage) awaitCount(want string) {
	p.t.Helper()
	p.cluster.await("Applications shows "+want, func() bool { return p.text("#applications .keys") == want })
}

func (p keyListPage) checkCounts() {
	for range 10 {
		p.do("RPUSH", redis.Args{"queue"}.AddFlat(strings.Fields(strings.Repeat(strings.Repeat("x", 100)+" ", 100)))...)
	}
	p.do("MSET", "a", "1", "z", "1")
	require.EqualValues(p.t, 3, p.do("DBSIZE"))
	p.awaitCount("3 keys")

	p.do("SELECT", 3)
	p.do("RPUSH", "jobs:waiting", "job")
	p.awaitCount("3 keys in database 0, 1 key in database 3")
}

func (p keyListPage) checkNewKey() {
	p.click("Browse keys of shop")
	p.await("#data-db", "3")
	p.choose("#data-db", "3")
	p.click("jobs:")
	p.await("#data-keys", "waiting")

	p.click("New key")
	require.Equal(p.t, "New key in database 3 of map shop", p.text("#edit-title"))
	require.Equal(p.t, "jobs:", p.field("#edit-key"))
	p.audit("key-form", "light", 390)
	p.fill("#edit-key", "fresh")
	p.fill("#edit-value", "1")
	p.click("Save")
	p.await("#toast", `saved "fresh"`)
	p.await("#key-facts", "Revision")
	require.Equal(p.t, []byte("1"), p.do("GET", "fresh"))

	p.click("Edit")
	require.Equal(p.t, "fresh", p.field("#edit-key"))
	p.fill("#edit-value", "2")
	p.click("Save")
	p.await("#key-value", "2")
	require.Equal(p.t, []byte("2"), p.do("GET", "fresh"))

	p.click("Delete")
	require.Equal(p.t, "Delete key from database 3 of map shop", p.text("#confirm-title"))
	require.NotContains(p.t, p.text("body"), redisformat.ReservedPrefix)
	p.click("Delete the key")
	p.await("#toast", `deleted "fresh"`)
	require.Nil(p.t, p.do("GET", "fresh"))
}

func (p keyListPage) checkEmptyDatabase() {
	p.choose("#data-db", "9")
	p.await("#data-empty", "This database has no keys.")
	p.await("#data-db", "9 (empty)")
	p.click("New key")
	p.fill("#edit-key", "user:1")
	p.click("Save")
	p.await("#key-facts", "Revision")

	p.fill("#data-prefix", "user:*")
	p.await("#data-empty", "leave out the *")

	p.click("Delete")
	p.click("Delete the key")
	p.await("#data-db", "9 (empty)")
	require.Equal(p.t, "9", p.field("#data-db"))
	require.Equal(p.t, 16, run[int](p.browserTab, `document.querySelector("#data-db").length`))
}

func (p keyListPage) checkStreamJSON() {
	p.do("SELECT", 0)
	p.do("XADD", "orders", "1-1", "data", `{"item": "a b=c"}`, "pretty", "[\n\t1\n]", "state", "new")
	p.visit("#/keys?map=shop&db=0&key=orders")
	p.await("#key-elements", "data={\n  \"item\": \"a b=c\"\n}\npretty=[\n  1\n]\nstate=new")
	p.do("DEL", "orders")
	p.do("SELECT", 3)
}

func (p keyListPage) checkRejectedNames() {
	for _, tc := range []struct{ database, name, problem string }{
		{"3", "jobs:waiting", "is a Redis collection"},
		{"3", "", "enter the key's name"},
		{"3", `App\Models`, "invalid escape"},
		{"3", strings.Repeat("k", kv.MaxKey-len(redisformat.DatabaseFolder(15).KeyPrefix())+1), "the name is too long"},
		{"0", redisformat.DatabaseFolder(3).KeyPrefix() + "k", "is internal"},
		{"0", `understudy-redis\x2fdb0/page/1`, "is internal"},
	} {
		p.visit("#/keys?map=shop&db=" + tc.database)
		p.await("#data-keys", map[string]string{"0": "queue", "3": "jobs:"}[tc.database])
		p.click("New key")
		p.fill("#edit-key", tc.name)
		p.click("Save")
		p.await("#edit-problem", tc.problem)
		p.click("Cancel editing")
	}
	require.EqualValues(p.t, 1, p.do("LLEN", "jobs:waiting"))
	require.EqualValues(p.t, 1, p.do("DBSIZE"))
}

func (p keyListPage) checkEscapedNames() {
	const folder, shownFolder = "é\xff<img src=x>:", `é\xff<img src=x>:`
	const name, shownName = "\"'\n\x00\\xff\u202e\xc3", `"'\n\x00\\xff\xe2\x80\xae\xc3`
	p.do("SET", folder+name, "v")

	p.visit("#/keys?map=shop&db=3")
	p.await("#data-keys", shownFolder+"\n1 key: "+shownName)
	p.fill("#data-prefix", `é\xFF`)
	p.click(shownFolder)
	p.openKey(shownName)
	require.Equal(p.t, shownFolder, p.text("#data-breadcrumbs [aria-current=true]"))
	require.Equal(p.t, shownFolder, p.field("#data-prefix"))
	require.Equal(p.t, shownFolder+shownName, p.text("#key-name"))

	p.click("New key")
	p.fill("#edit-key", p.field("#edit-key")+`\xfe`)
	p.fill("#edit-value", "new")
	p.click("Save")
	p.await("#toast", shownFolder+`\xfe`)
	p.await("#key-value", "new")
	require.Equal(p.t, []byte("new"), p.do("GET", folder+"\xfe"))

	p.click("Delete")
	p.await("#confirm-text", shownFolder+`\xfe will be deleted`)
	require.Zero(p.t, run[int](p.browserTab, "document.querySelectorAll('#data img, dialog img, #toast img').length"))
	p.click("Delete the key")
	p.await("#toast", "deleted")
	require.Nil(p.t, p.do("GET", folder+"\xfe"))
}

func (p keyListPage) checkEscapesRoundTrip() {
	for name, want := range map[string]string{
		"base64:YQ":         "base64:YQ",
		"\ufeffa":           `\xef\xbb\xbfa`,
		"\ufffd😀\x7f\a\b":   "\ufffd😀" + `\x7f\a\b`,
		"\xed\xa0\x80":      `\xed\xa0\x80`, // a surrogate
		"\xc0\xaf\xe2\x82é": `\xc0\xaf\xe2\x82é`,
		`\\n`:               `\\\\n`,
	} {
		script := `import("./page/names.js").then((m) => [m.escapeName(%q), m.unescapeName(%q)])`
		got := resolve[[]string](p.browserTab, fmt.Sprintf(script, kv.BinaryKeyText(name), want))
		require.Equal(p.t, []string{want, kv.KeyText(name)}, got)
	}
}

// checkPosition returns from a key and from a folder, to a first page whose URL names no database, and to a second page.
func (p keyListPage) checkPosition(width int64) {
	p.do("SELECT", 0)
	pairs := redis.Args{"k070:inner", "v"}
	for i := range 200 {
		pairs = pairs.Add(fmt.Sprintf("k%03d", i), "v")
	}
	p.do("MSET", pairs...)
	p.resize(width)
	p.visit("#/keys?map=shop")

	back := func() { run[bool](p.browserTab, "!history.back()") }
	returnsTo := func(name, opened string, leave func()) {
		p.t.Helper()
		p.await("#data-keys", name+"\n")
		row := fmt.Sprintf("[...document.querySelectorAll('#data-keys .key')].find(e => e.textContent === %q)?.parentNode", name)
		top := run[float64](p.browserTab, "(e => (e.scrollIntoView({ block: 'center' }), e.click(), e.getBoundingClientRect().top))("+row+")")
		p.await(opened, name)

		leave()
		p.cluster.await("the list returns to "+name, func() bool {
			return run[bool](p.browserTab, fmt.Sprintf("(e => e === document.activeElement && Math.abs(e.getBoundingClientRect().top - %f) < 2)(%s)", top, row))
		})
	}

	returnsTo("k060", "#key-name", back)
	returnsTo("k070:", "#data-breadcrumbs", back)
	p.click("Next page")
	returnsTo("k150", "#key-name", back)
	returnsTo("k160", "#key-name", func() { p.click("Close") })
	p.click("Previous page")
	p.await("#data-keys", "k000")
}

func (p keyListPage) checkLongNames() {
	folder, name := strings.Repeat("f", 2000)+":", strings.Repeat("n", 4000)+"-end"
	p.do("SELECT", 4)
	p.do("MSET", folder+name, "v", folder+"x"+name+":k", "v", folder+"short", "v", folder+strings.Repeat("m", 80), "v")
	p.visit("#/keys?map=shop&db=4")
	p.click(folder)
	p.openKey(name)

	for _, width := range []int64{1366, 800, 390} {
		p.audit("long-names", "light", width)
		tallest := `Math.max(...[...document.querySelectorAll("#data-keys li, #data-breadcrumbs, #key-name")].map((e) => e.offsetHeight))`
		require.Less(p.t, run[int](p.browserTab, tallest), 160, "at width %d", width)
	}
}

func (p keyListPage) checkCountAfterFailover() {
	p.openView("Applications")
	p.do("FLUSHALL")
	p.do("SET", "k", "v")
	p.awaitCount("1 key in database 4")

	p.await("#health-badge", "Cluster is healthy")
	p.cluster.kill("app1")
	p.do("SET", "l", "v")
	p.awaitCount("2 keys in database 4")
}
