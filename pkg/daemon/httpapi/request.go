package httpapi

import (
	"net/http"
	"net/url"
	"slices"
	"strings"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/web"
	"understudy.example/pkg/transport/wire"
)

// query reads the query of a request, in which only the named parameters may stand, each
// once. A misspelt one would otherwise be overlooked.
func query(r *http.Request, names ...string) (map[string]string, error) {
	if r.URL.RawQuery == "" {
		return nil, nil
	}
	values, err := url.ParseQuery(r.URL.RawQuery)
	if err != nil {
		return nil, problem.Errorf(problem.BadRequest, "the query is not valid: %s", err)
	}
	out := make(map[string]string, len(values))
	for name, given := range values {
		switch {
		case !slices.Contains(names, name) && len(names) == 0:
			return nil, problem.Errorf(problem.BadRequest, "the query has a parameter %q, and none is known here", name)
		case !slices.Contains(names, name):
			return nil, problem.Errorf(problem.BadRequest, "the query has a parameter %q: known here is %s", name, strings.Join(names, ", "))
		case len(given) > 1:
			return nil, problem.Errorf(problem.BadRequest, "the query gives %s more than once", name)
		}
		out[name] = given[0]
	}
	return out, nil
}

// single returns the value of a header that may stand only once, "" if it stands more often.
func single(values []string) string {
	if len(values) != 1 {
		return ""
	}
	return values[0]
}

// freshness reads the headers that say how fresh the answer must be.
func freshness(h http.Header) (level kv.Level, least kv.Revision, err error) {
	if values, ok := h[wire.HeaderConsistency]; ok {
		switch single(values) {
		case wire.Linearizable:
		case wire.Session:
			level = kv.Session
		case wire.Stale:
			level = kv.Stale
		default:
			return 0, 0, problem.Errorf(problem.BadRequest, "%s is %q: it is %s, %s or %s", wire.HeaderConsistency, values, wire.Linearizable, wire.Session, wire.Stale)
		}
	}
	if values, ok := h[wire.HeaderRevision]; ok {
		if least, err = kv.ParseRevision(single(values)); err != nil {
			return 0, 0, problem.Errorf(problem.BadRequest, "%s: %s", wire.HeaderRevision, err)
		}
	}
	return level, least, nil
}

// idOf returns the id that the caller gives a write.
func idOf(r *http.Request) (kv.ID, error) {
	switch values := r.Header[wire.HeaderKey]; len(values) {
	case 0:
		return kv.ID{}, nil
	case 1:
		id, err := kv.ParseKey(values[0])
		return id.ChosenBy(access.ClientOf(r.Context())), err
	}
	return kv.ID{}, problem.Errorf(problem.BadRequest, "%s is given more than once", wire.HeaderKey)
}

// body reads the body of the request, of at most limit bytes.
func (x *exchange) body(limit int64) ([]byte, error) { return web.ReadBody(x.w, x.r, limit, x.take) }

// take takes memory from the budget. It is given back at the end of the request.
func (x *exchange) take(n int64) error {
	if x.memory.TryAcquire(x.r.Context(), n) {
		return nil
	}
	defer web.RenewBody(x.w)
	return x.memory.Acquire(x.r.Context(), n)
}
