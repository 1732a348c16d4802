package httpapi

import (
	_ "embed" // for openAPI
	"io"
	"net/http"
)

// PathOpenAPI is the path of the OpenAPI file.
const PathOpenAPI = "/v1/openapi.yaml"

//go:embed openapi.yaml
var openAPI string

// ServeOpenAPI answers with the OpenAPI file, which describes all paths for clients. Package bubble of deploy/test
// compares it with real answers.
func ServeOpenAPI(w http.ResponseWriter, _ *http.Request) {
	h := w.Header()
	h.Set("Content-Type", "application/yaml")
	h["Cache-Control"] = noCache      // Another release may answer next time.
	_, _ = io.WriteString(w, openAPI) // the client may be gone
}
