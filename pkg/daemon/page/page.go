// Package page is the web page that shows a cluster in a browser. Monitors and nodes serve the same page.
//
// page.go serves the embedded files of the folder static. The scripts then fetch two kinds of JSON. A [View] is the
// state of the cluster: view.go builds it from the findings of package diagnose, machines.go labels the drawing, and
// changes.go measures failovers. [Data] has some keys of a map, and data.go reads them. Read view.go first.
//
// The browser fetches a View each second, and at once after an event of wire.PathEvents. The scripts insert strings
// only as text, never as HTML, and the content security policy forbids everything else.
package page

import (
	"bytes"
	"embed"
	"net/http"
	"strings"
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/web"
)

// These are the paths of the page.
const (
	Path     = "/"
	Files    = "/page/*"    // its scripts and styles
	PathView = "/page/view" // GET → [View]
)

// contentSecurityPolicy lets the page load from this process only, and send to it only. It also forbids scripts to
// insert strings as HTML, because keys and values come from clients.
const contentSecurityPolicy = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; " +
	"base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'"

//go:embed static
var static embed.FS

// Index returns the handler for GET /. A browser gets the page. Any other client gets the answer of the handler
// text, if its user may read all maps.
func Index(users *access.Users, text http.HandlerFunc) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("Vary", "Accept")
		if strings.Contains(r.Header.Get("Accept"), "text/html") {
			serveStatic(w, r, "index.html")
			return
		}
		if err := users.MayReadAll(r.Context()); err != nil {
			users.AuditDenial(r.Context(), r.Method, r.URL.Path, err)
			web.WriteError(w, err)
			return
		}
		text(w, r)
	}
}

// ServeFile answers a request for one of the [Files].
func ServeFile(w http.ResponseWriter, r *http.Request) {
	serveStatic(w, r, strings.TrimPrefix(r.URL.Path, strings.TrimSuffix(Files, "*")))
}

func serveStatic(w http.ResponseWriter, r *http.Request, name string) {
	data, err := static.ReadFile("static/" + name)
	if err != nil {
		web.WriteError(w, problem.Errorf(problem.NotFound, "there is nothing at %s", r.URL.Path))
		return
	}
	h := w.Header()
	h.Set("Content-Security-Policy", contentSecurityPolicy)
	h.Set("Referrer-Policy", "no-referrer")
	h.Set("Cache-Control", "no-cache") // another release may answer next time
	http.ServeContent(w, r, name, time.Time{}, bytes.NewReader(data))
}
