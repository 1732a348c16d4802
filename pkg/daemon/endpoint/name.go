package endpoint

import (
	"net/http"
	"net/url"

	"github.com/go-chi/chi/v5"

	"understudy.example/pkg/problem"
)

// Name returns what stands in a path for {name}, or "". The router does not unescape it.
func Name(r *http.Request) (string, error) {
	name := chi.URLParam(r, "name")
	if r.URL.RawPath == "" {
		return name, nil
	}
	plain, err := url.PathUnescape(name)
	if err != nil {
		return "", problem.Errorf(problem.BadRequest, "the name %q is not a valid path segment: %v", name, err)
	}
	return plain, nil
}
