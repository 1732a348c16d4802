package httpapi

import (
	"errors"
	"net/http"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"time"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/quota"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/web"
	"understudy.example/pkg/transport/wire"
)

// Header values in canonical form, stored in answers as they are. Each slice is full, so
// that an Add to an answer's header cannot write into it.
var (
	octetStream = []string{"application/octet-stream"}
	jsonText    = []string{"application/json"}
	noCache     = []string{"no-cache"} // a cache must ask again: no stale reads
	yes         = []string{"true"}
)

const keyETag = "Etag"

// exchange is one request and its answer.
type exchange struct {
	*API
	w         http.ResponseWriter
	r         *http.Request
	began     time.Time
	operation string // for metrics
	id        protocol.MapID
	path      string // as for the default map
	status    int
	memory    quota.Memory
	node      string   // that answered; empty: none
	tag       string   // the ETag of the answer's revision
	values    []string // of headers
}

// admit serves the request if there is room for it.
func (x *exchange) admit() error {
	missing := x.locate()
	if missing != nil {
		if problem.CodeOf(missing) != problem.NotFound {
			return missing
		}
		x.id = protocol.NoMapID // so that a user with rights for one map does not learn which others there are
	}
	ctx, end, err := x.Users.Enter(x.r.Context(), x.id, x.r.Method != http.MethodGet && x.r.Method != http.MethodHead)
	if err == nil {
		defer end()
		err = missing
	}
	if err != nil {
		return err
	}
	if ctx != x.r.Context() {
		x.r = x.r.WithContext(ctx)
	}
	limit, client := x.limit()
	if err := limit.Acquire(client); err != nil {
		if x.Overloaded != nil {
			x.Overloaded()
		}
		return err
	}
	defer limit.Release(client) // also where an answer has to break off
	return x.serve()
}

// locate sets the map of the request, and its path without the map's name.
func (x *exchange) locate() error {
	x.path = x.r.URL.Path
	name := mapOf(x.path)
	if name == "" {
		return nil
	}
	x.path = "/v1" + x.path[len(PathMaps)+1+len(name):]
	var err error
	if name != protocol.DefaultMapName {
		if x.Maps == nil {
			return protocol.NoMap(name)
		}
		x.id, err = x.Maps(name)
	}
	return err
}

func (x *exchange) serve() error {
	x.memory = x.Budget.Memory()
	defer x.memory.Release()
	method := x.r.Method
	if method == http.MethodHead {
		method = http.MethodGet
	}
	routes := routesOf(x.path)
	for _, route := range routes {
		if route.method == method {
			x.operation = route.operation
			return route.serve(x)
		}
	}
	if routes == nil {
		return problem.Errorf(problem.NotFound, "there is nothing at %s", x.r.URL.Path)
	}
	return methodError(routes)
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

// write has a transaction carried out. A condition that failed is an error here.
func (x *exchange) write(t *kv.Txn) (*kv.TxnResult, error) {
	res, err := x.Service.Txn(x.r.Context(), t)
	if err != nil {
		return nil, err
	}
	x.stamp(&res.Header)
	h := x.w.Header()
	h[wire.HeaderCopies] = x.value(strconv.Itoa(res.Copies))
	if res.Repeated {
		h[wire.HeaderRepeated] = yes
	}
	if !res.Succeeded {
		return nil, problem.Errorf(problem.PreconditionFailed, "the condition of the request does not hold for key %s: read it again", kv.Quote(t.Then[0].Key))
	}
	return res, nil
}

// stamp writes the headers that every answer from a replica has.
func (x *exchange) stamp(h *kv.Header) {
	out := x.w.Header()
	x.node, x.tag = h.Node, etag(h.Revision)
	out[wire.HeaderNode] = x.value(x.node)
	out[wire.HeaderRevision] = x.value(x.tag[1 : len(x.tag)-1])
}

// value returns the value of a header. All values of an answer share one array.
func (x *exchange) value(text string) []string {
	if x.values == nil {
		x.values = make([]string, 0, 4)
	}
	x.values = append(x.values, text)
	n := len(x.values)
	return x.values[n-1 : n : n]
}

// sendJSON answers with a short JSON text.
func (x *exchange) sendJSON(text []byte) {
	h := x.w.Header()
	h["Content-Type"], h["Cache-Control"] = jsonText, noCache
	h["Content-Length"] = []string{strconv.Itoa(len(text))}
	_, _ = web.Answer(x.w, len(text)).Write(text) // the client may be gone
}

func (x *exchange) done() {
	x.status = http.StatusNoContent
	x.w.WriteHeader(x.status)
}

// fail answers with an error.
func (x *exchange) fail(err error) {
	h := x.w.Header()
	if h[wire.HeaderNode] == nil { // no replica has answered
		h[wire.HeaderNode] = x.name
	}
	delete(h, "Content-Length")
	if allowed, ok := errors.AsType[methodError](err); ok {
		x.status = http.StatusMethodNotAllowed
		web.NotAllowed(x.w, x.r, allowed.Error())
		return
	}
	if problem.CodeOf(err) == "" {
		x.Log.Error().Err(err).Str("method", x.r.Method).Str("operation", x.operation).Msg("request failed")
	}
	x.status = web.StatusOf(err)
	web.WriteError(x.w, err)
}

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

// revisionOf parses the revision that a read is to show; "" is 0, the present one.
func revisionOf(text string) (at kv.Revision, err error) {
	if text != "" {
		if at, err = kv.ParseRevision(text); err != nil || at == 0 {
			return 0, problem.Errorf(problem.BadRequest, "revision is %q: it is a number such as 1042", text)
		}
	}
	return at, nil
}

// prefixRange returns the range of the keys that begin with a prefix.
func prefixRange(prefix string) (key, end string, err error) {
	if len(prefix) > kv.MaxKey {
		return "", "", problem.Errorf(problem.BadRequest, "prefix has %d bytes: a key has at most %d", len(prefix), kv.MaxKey)
	}
	return prefix, kv.PrefixEnd(prefix), nil
}

// present calls answer, which reads a revision; 0: the present state. If that one is forgotten before anything of it
// was sent, it is called again.
func present(at kv.Revision, answer func() error) error {
	for {
		if err := answer(); at > 0 || problem.CodeOf(err) != problem.Compacted {
			return err
		}
	}
}
