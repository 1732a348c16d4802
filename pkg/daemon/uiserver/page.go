// Package uiserver is the web page that shows a cluster in a browser. Monitors and nodes serve the same page.
//
// Package webui contains the static files, whose scripts fetch two kinds of JSON. A [webui.View] is the
// state of the cluster: view.go builds it from the findings of package diagnose, machines.go labels the drawing, and
// changes.go measures failovers. [Data] has some keys of a map, and data.go reads them. Read view.go first.
//
// The browser fetches a View each second, and at once after an event of wire.PathEvents. The scripts insert strings
// only as text, never as HTML, and the content security policy forbids everything else.
package uiserver

import (
	"net/http"
	"strings"

	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/web"
	"understudy.example/pkg/webui"
)

// Path is the path of the page.
const Path = "/"

// Index returns the handler for GET /. A browser gets the page. Any other client gets the answer of the handler
// text, if its user may read all maps.
func Index(users *access.Users, text http.HandlerFunc) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("Vary", "Accept")
		if strings.Contains(r.Header.Get("Accept"), "text/html") {
			webui.ServeIndex(w, r)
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
