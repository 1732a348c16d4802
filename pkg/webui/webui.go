// Package webui contains the static files of the web UI and the JSON types that its scripts read. The daemons fill
// these types in package page. The client only reads them, and serves the files for "understudy ui".
package webui

import (
	"bytes"
	"embed"
	"net/http"
	"strings"
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/transport/web"
)

// These are the paths of the web UI.
const (
	Files    = "/page/*"    // its scripts and styles
	PathView = "/page/view" // GET → [View]
)

// PathData answers GET with page.Data. The parameters "map", "prefix" and "after" select the list of keys. "key" names
// the key that is open, and "known" the revision of it that the browser has already. Keys are in the form of
// kv.KeyText.
//
// The browser polls this path. The client API would not do for that, because it sends whole values. A watch would
// send every write, and would occupy one of the six connections that a browser opens to a host.
const PathData = "/page/data"

// contentSecurityPolicy lets the page load from this process only, and send to it only. It also forbids scripts to
// insert strings as HTML, because keys and values come from clients.
const contentSecurityPolicy = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; " +
	"base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'"

//go:embed static
var static embed.FS

// ServeFile answers a request for one of the [Files].
func ServeFile(w http.ResponseWriter, r *http.Request) {
	serveStatic(w, r, strings.TrimPrefix(r.URL.Path, strings.TrimSuffix(Files, "*")))
}

func serveStatic(w http.ResponseWriter, r *http.Request, name string) {
	data, err := static.ReadFile("static/" + name)
	if err != nil {
		web.WriteError(w, problem.Errorf(problem.NotFound, "no such path: %s", r.URL.Path))
		return
	}
	h := w.Header()
	h.Set("Content-Security-Policy", contentSecurityPolicy)
	h.Set("Referrer-Policy", "no-referrer")
	h.Set("Cache-Control", "no-cache") // another release may answer next time
	http.ServeContent(w, r, name, time.Time{}, bytes.NewReader(data))
}

// ServeIndex serves the HTML document.
func ServeIndex(w http.ResponseWriter, r *http.Request) { serveStatic(w, r, "index.html") }
