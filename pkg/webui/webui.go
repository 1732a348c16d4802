// Package webui contains the web UI's static files and the JSON types that its scripts read. The daemons populate these
// types in package uiserver. The CLI only reads them, and serves the files for "understudy cluster ui".
//
// The package may import pkg/transport and the layers below it.
package webui

import (
	"bytes"
	"embed"
	"net/http"
	"strings"
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/transport/httpx"
)

// The web UI's paths.
const (
	Files    = "/page/*"    // scripts and styles
	PathView = "/page/view" // GET → [View]
)

// HeaderViaMonitor names the follower that has relayed the leader's response to [PathView]. The page needs it to tell
// which monitor it has lost.
const HeaderViaMonitor = "Understudy-Via-Monitor"

// PathData serves uiserver.Data. The "map", "db", "prefix", "delimiter" and "after" parameters select the key list. "key"
// is the open key, and "known" is the revision of it that the browser already has. Keys are encoded with kv.KeyText, and
// only "prefix" is relative to the Redis database. The server chooses "db" and "delimiter" if they are empty. With
// "counts", it serves only the number of keys in each database.
//
// Of an open collection, the response has the elements after "cursor", those before it if "backward" is present, or
// only the one named by "lookup". With "offset", it has a window into version "known" of the key, which the map had at
// revision "read_at". "rank" and "column" then select a collection's cell, and "format" may be "hex".
//
// The browser polls this path. The client API is unsuitable because it sends whole values, and a watch would send every
// write and occupy one of the browser's six connections per host.
const PathData = "/page/data"

// contentSecurityPolicy restricts the web UI to its own origin. It also forbids inserting strings as HTML, because keys
// and values are untrusted input.
const contentSecurityPolicy = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; " +
	"base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'"

//go:embed static
var static embed.FS

// ServeFile serves one of the [Files].
func ServeFile(w http.ResponseWriter, r *http.Request) {
	serveStatic(w, r, strings.TrimPrefix(r.URL.Path, strings.TrimSuffix(Files, "*")))
}

func serveStatic(w http.ResponseWriter, r *http.Request, name string) {
	data, err := static.ReadFile("static/" + name)
	if err != nil {
		httpx.WriteError(w, problem.Errorf(problem.NotFound, "no such path: %s", r.URL.Path))
		return
	}
	h := w.Header()
	h.Set("Content-Security-Policy", contentSecurityPolicy)
	h.Set("Referrer-Policy", "no-referrer")
	h.Set("Cache-Control", "no-cache") // the next request may reach a different release
	http.ServeContent(w, r, name, time.Time{}, bytes.NewReader(data))
}

// ServeIndex serves the HTML document.
func ServeIndex(w http.ResponseWriter, r *http.Request) { serveStatic(w, r, "index.html") }
