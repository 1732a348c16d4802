// Package page is the page that shows a cluster in a browser. Monitors and nodes serve the same one.
//
// The browser reads a [View] each second, and at once when the events of wire.PathEvents tell of a
// change. Its scripts insert text only as text, and the policy in the header forbids everything else.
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

// Paths of the page.
const (
	Path     = "/"
	Files    = "/page/*"    // its scripts and styles
	PathView = "/page/view" // GET → [View]
)

// policy lets a browser load and send only what belongs to this process.
const policy = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; " +
	"base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'"

//go:embed static
var static embed.FS

// Index answers GET / with the page for browsers. Programs get the answer of text, if their user may
// read all maps.
func Index(users *access.Users, text http.HandlerFunc) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("Vary", "Accept")
		if strings.Contains(r.Header.Get("Accept"), "text/html") {
			serve(w, r, "index.html")
			return
		}
		if err := users.MayReadAll(r.Context()); err != nil {
			web.WriteError(w, err)
			return
		}
		text(w, r)
	}
}

// ServeFile answers [Files].
func ServeFile(w http.ResponseWriter, r *http.Request) {
	serve(w, r, strings.TrimPrefix(r.URL.Path, strings.TrimSuffix(Files, "*")))
}

func serve(w http.ResponseWriter, r *http.Request, name string) {
	data, err := static.ReadFile("static/" + name)
	if err != nil {
		web.WriteError(w, problem.Errorf(problem.NotFound, "there is nothing at %s", r.URL.Path))
		return
	}
	h := w.Header()
	h.Set("Content-Security-Policy", policy)
	h.Set("X-Content-Type-Options", "nosniff")
	h.Set("Referrer-Policy", "no-referrer")
	h.Set("Cache-Control", "no-cache") // another release may answer next time
	http.ServeContent(w, r, name, time.Time{}, bytes.NewReader(data))
}
