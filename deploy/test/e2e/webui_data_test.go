package e2e

import (
	"encoding/base64"
	"fmt"
	"net/http"
	"net/url"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
)

// fill types text into an input field.
func (b *browserTab) fill(selector, text string) {
	b.t.Helper()
	run[bool](b, fmt.Sprintf("(e => { e.value = %q; return e.dispatchEvent(new Event('input')); })(document.querySelector(%q))", text, selector))
}

// openKey clicks a key in the list.
func (b *browserTab) openKey(key string) {
	b.t.Helper()
	b.await("#data-keys", key+"\n")
	run[bool](b, fmt.Sprintf("![...document.querySelectorAll('#data-keys .key')].find(e => e.textContent === %q).click()", key))
	b.await("#key-facts", "Revision")
}

// drop simulates dropping a file named f.txt onto the page.
func (b *browserTab) drop(file []byte) {
	b.t.Helper()
	run[bool](b, fmt.Sprintf(`(dataTransfer => {
		const text = atob(%q), bytes = new Uint8Array(text.length);
		for (let i = 0; i < text.length; i++) bytes[i] = text.charCodeAt(i);
		dataTransfer.items.add(new File([bytes], "f.txt"));
		document.querySelector("#toast").textContent = "";
		return document.body.dispatchEvent(new DragEvent("drop", { dataTransfer, bubbles: true, cancelable: true }));
	})(new DataTransfer())`, base64.StdEncoding.EncodeToString(file)))
}

// All checks share one cluster and the standby's web UI.
func TestWebUI_BrowsesAndEditsData(t *testing.T) {
	f := startSerialCluster(t, unencrypted)
	b := openTab(t, f.URL("app2"))
	b.await("#data-source", "Replica on app2, a standby")
	p := dataPage{f, b}
	p.checkConflictDetection()
	p.checkUnusualKeys()
	p.checkPagination()
	p.checkFileImport()
	p.checkFailover()
	for _, message := range b.consoleErrors() {
		require.Contains(t, message, "Failed to load resource", "only rejected requests may be logged")
	}
}

type dataPage struct {
	cluster *fixture
	*browserTab
}

func (p dataPage) set(key, query, value string) {
	p.t.Helper()
	require.Equal(p.t, http.StatusNoContent, p.cluster.put(requestTimeout, p.cluster.MonitorURL(), url.PathEscape(key)+query, value))
}

func (p dataPage) stored(key string) string {
	p.t.Helper()
	status, value := p.cluster.call(requestTimeout, http.MethodGet, p.cluster.MonitorURL()+"/v1/kv/"+url.PathEscape(key), "")
	if status != http.StatusOK {
		return fmt.Sprint(status)
	}
	return value
}

func (p dataPage) checkConflictDetection() {
	p.openKey("name")
	p.set("name", "?ttl=2h", "Ada")
	p.await("#key-value", "Ada")
	p.await("#key-earlier", "Robin Sample")
	p.await("#key-time", "left of 2 h")

	p.click("Change")
	p.fill("#edit-value", "Grace")
	p.set("name", "?ttl=2h", "Linus")
	p.await("#key-value", "Linus") // behind the dialog
	p.click("Save")
	p.await("#edit-problem", "is now: Linus")
	require.Equal(p.t, "Linus", p.stored("name"))
	p.click("Overwrite that")
	p.await("#key-value", "Grace")
	p.await("#key-time", "left of 2 h")

	p.click("Delete")
	p.set("name", "", "Paola")
	p.click("Delete the key")
	p.await("#toast", "Not done: the key was written or deleted in the meantime")
	p.await("#key-value", "Paola")
	p.click("Delete")
	p.click("Delete the key")
	p.await("#key-facts", "This key was deleted")
	require.Equal(p.t, "404", p.stored("name"))

	p.click("New key")
	for key, problem := range map[string]string{"..": "cannot address this key", "base64:!": "unpadded base64url", "age": "is now: 34"} {
		p.fill("#edit-key", key)
		run[bool](p.browserTab, "!document.querySelector('#edit-save').click()")
		p.await("#edit-problem", problem)
	}
	p.click("Cancel the change")
}

func (p dataPage) checkUnusualKeys() {
	const html = "<img src=x onerror=alert(1)>/../?#%"
	p.set(html, "", html)
	p.fill("#data-prefix", "<")
	p.openKey(html)
	require.Equal(p.t, html, p.text("#key-value"))
	require.Zero(p.t, run[int](p.browserTab, "document.querySelectorAll('#data img').length"))
	p.click("Change")
	p.fill("#edit-value", "é\n")
	p.click("Save")
	p.await("#key-earlier", html)
	require.Equal(p.t, "é\n", p.stored(html))

	p.set("\xff\x00/", "", "\x00\xfe")
	p.fill("#data-prefix", "base64:_w")
	p.openKey("base64:_wAv")
	require.Equal(p.t, "00 fe", p.text("#key-value"))
	p.click("Change")
	p.click("Save")
	p.await("#edit-problem", "enter the new value")
	p.fill("#edit-value", "text")
	p.click("Save")
	p.await("#key-value", "text")
	require.Equal(p.t, "text", p.stored("\xff\x00/"))
}

func (p dataPage) checkPagination() {
	keys := `{"long/z": "` + strings.Repeat("x", 64<<10+1) + `"`
	for i := range 20 {
		keys += fmt.Sprintf(`, "long/%d": ""`, i)
	}
	status, response := p.cluster.call(requestTimeout, http.MethodPatch, p.cluster.MonitorURL()+"/v1/state", keys+"}")
	require.Equal(p.t, http.StatusOK, status, response)
	p.fill("#data-prefix", "long/")
	p.await("#data-count", "1 more")
	p.click("Next keys")
	p.openKey("long/z")
	p.await("#key-facts", "65,537 bytes")
	p.await("#key-whole", "The preview is truncated")
	p.click("Previous keys")
	p.await("#data-keys", "long/0")
	p.click("Close")
}

func (p dataPage) checkFileImport() {
	p.fill("#data-prefix", "f")
	for _, file := range []string{
		"", "# f=1\n \n", "f=1\nno pair\n", "=1", "f=1\n\nf=2", " f=1", "f\u0085=1", "f=\xff", `{"f":1}=1` + "\nno pair",
		strings.Repeat("f", kv.MaxKey+1) + "=1", "f=" + strings.Repeat("v", kv.MaxValue+1),
	} {
		o := p.cluster.client("-update", "-file", p.cluster.tempFile("f.txt", file))
		require.NotZero(p.t, o.code)
		_, reason, _ := strings.Cut(strings.TrimSpace(o.stderr), "f.txt: ")
		reason, _, _ = strings.Cut(reason, `"`) // the CLI and the web UI abbreviate and quote keys differently
		require.NotEmpty(p.t, reason, o.stderr)
		p.drop([]byte(file))
		p.await("#toast", "f.txt: "+reason)
	}
	p.drop([]byte(`{"f": "a=b"}`))
	p.await("#toast", "understudy -update")
	p.drop([]byte("f=1\nemail=a\n"))
	p.click("Set 2 keys")
	p.await("#toast", "Not done")
	require.Equal(p.t, "404", p.stored("f"), "all or none")

	longest := strings.Repeat("f", kv.MaxKey)
	file := "\ufefff1=a=b\r\n  # \xff\n\nf2=\nf3= \ufeff\"\\ \r\r\n__proto__=p\nbase64:_g=x\n" + longest + "=last"
	p.drop([]byte(file))
	p.click("Set 6 keys")
	p.await("#data-keys", "f1\na=b")
	p.await("#toast", "set 6 keys")
	want := map[string]string{"f1": "a=b", "f2": "", "f3": " \ufeff\"\\ \r", "__proto__": "p", "\xfe": "x", longest: "last"}
	for range 2 { // once as set by the web UI, once by the CLI
		for key, value := range want {
			require.Equal(p.t, value, p.stored(key))
		}
		require.Zero(p.t, p.cluster.client("-update", "-file", p.cluster.tempFile("f.txt", file)).code)
	}
}

func (p dataPage) checkFailover() {
	p.openKey("f1")
	p.cluster.awaitConverged()
	p.cluster.kill("app1")
	p.set("f1", "", "later")
	p.await("#key-value", "later")
	p.await("#key-earlier", "a=b")
	p.await("#data-source", "Replica on app2, the primary")
	p.cluster.kill("app2")
	p.await("#data-source", "is not responding. Showing revision")
}
