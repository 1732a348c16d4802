// Package uiserver is the backend of the web UI, which monitors and nodes serve alike.
//
// Package webui contains the static files, whose scripts fetch two kinds of JSON. A [webui.View] is the cluster state:
// view.go builds it from the findings of package diagnose, labels.go labels the diagram, and changes.go measures
// failovers. [Data] holds some of a map's keys, read by data.go, to which databases.go and preview.go add Redis data.
// Start with view.go.
//
// The browser polls for a View every second, and immediately after an event on wire.PathEvents. The scripts insert
// strings only as text, never as HTML, which the content security policy enforces.
//
// The package may import the rest of pkg, except the library and the test helpers.
package uiserver

import (
	"net/http"
	"strings"

	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/httpx"
	"understudy.example/pkg/webui"
)

// Path is the path of the web UI.
const Path = "/"

// Index returns the handler for GET /. Browsers get the web UI. Other clients are passed to text if their user may read
// all maps.
func Index(users *access.Users, text http.HandlerFunc) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("Vary", "Accept")
		if strings.Contains(r.Header.Get("Accept"), "text/html") {
			webui.ServeIndex(w, r)
			return
		}
		if err := users.CheckReadAll(r.Context()); err != nil {
			users.AuditDenial(r.Context(), r.Method, r.URL.Path, err)
			httpx.WriteError(w, err)
			return
		}
		text(w, r)
	}
}
