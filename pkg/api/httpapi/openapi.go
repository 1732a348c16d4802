package httpapi

import (
	_ "embed" // for openAPI
	"io"
	"net/http"
)

// PathOpenAPI is the path of the OpenAPI document.
const PathOpenAPI = "/v1/openapi.yaml"

//go:embed openapi.yaml
var openAPI string

// ServeOpenAPI serves the OpenAPI document, which describes all client-facing paths. The tests in
// deploy/test/integration validate real responses against it.
func ServeOpenAPI(w http.ResponseWriter, _ *http.Request) {
	h := w.Header()
	h.Set("Content-Type", "application/yaml")
	h["Cache-Control"] = noCache      // The next request may reach a different release.
	_, _ = io.WriteString(w, openAPI) // the client may have disconnected
}
