package httpapi

import (
	"cmp"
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
	"understudy.example/pkg/sys/logs"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/httpx"
	"understudy.example/pkg/transport/wire"
)

// These header values are shared by all responses to avoid allocations. The slices have no spare capacity, so
// Header.Add cannot modify them.
var (
	octetStream     = []string{"application/octet-stream"}
	jsonContentType = []string{"application/json"}
	noCache         = []string{"no-cache"} // Caches must revalidate, or reads could be stale.
	noStore         = []string{"no-store"}
	trueValue       = []string{"true"}
)

// headerETag is in net/http's canonical form because it indexes the header map directly.
const headerETag = "Etag"

// exchange is one request and its response. It is owned by the request's goroutine.
type exchange struct {
	*API
	w     http.ResponseWriter
	r     *http.Request
	mapID protocol.MapID
	path  string // the path with the map name removed, as for the default map

	charge *httpx.RequestCharge // holds the body, then the page being sent
	pages  pageQuota            // set by [exchange.read]

	// These fields are for [Options.Observe].
	start     time.Time
	operation string
	status    int
	node      string // the node whose replica served the request, or ""

	etag         string   // the response revision as an ETag
	headerValues []string // backing array for [exchange.headerValue]
}

// admitAndServe admits and serves the request. The caller writes any returned error.
//
// Package access has authenticated the request, and package httpd has charged the connection and the call. The
// remaining steps depend on the map, and their order matters:
//
//  1. Resolve the map. If it does not exist, or only the monitor leader could tell, defer that error.
//  2. Authorize the read or write. A missing map is checked as [protocol.NoMapID], so a user restricted to some maps
//     gets the same rejection for all others and cannot discover which exist. Revoking the permission later cancels the
//     request's context, which also terminates a watch.
//  3. Run the route. The body is read only now, so a rejected request uses no memory for it. The body and response are
//     charged as bytes and wait for the caller's quota.
//
// Each step is undone by a defer, because a long response that fails midway panics with [http.ErrAbortHandler] and must
// still release everything. No lock is held across steps.
func (e *exchange) admitAndServe() error {
	mapErr := e.resolveMap()
	if code := problem.CodeOf(mapErr); mapErr != nil && code != problem.NoSuchMap && code != problem.NoLeader {
		return mapErr
	}

	write := e.r.Method != http.MethodGet && e.r.Method != http.MethodHead
	ctx, leave, err := e.Users.Enter(e.r.Context(), e.mapID, write)
	if err != nil {
		return err
	}
	defer leave()
	if mapErr != nil {
		return mapErr
	}
	if ctx != e.r.Context() {
		e.r = e.r.WithContext(ctx)
	}

	e.charge = httpx.ChargeFromContext(ctx)
	if err = e.serve(); problem.CodeOf(err) == problem.NoSuchMap {
		return cmp.Or(e.checkNotReplaced(), err)
	}
	return err
}

// checkNotReplaced is called when the request's map has been deleted. It returns an error if the name may now refer to
// a newer map that this process did not yet know about, in which case no_such_map would be stale.
func (e *exchange) checkNotReplaced() error {
	ctx, name := e.r.Context(), e.mapName()
	if e.RefreshMap == nil || e.Users.CheckRead(ctx, protocol.NoMapID) != nil { // Per-map permissions are deleted with the map.
		return nil
	}
	if err := e.RefreshMap(ctx, name); err != nil {
		return err
	}
	if _, err := e.ResolveMap(name); problem.CodeOf(err) == problem.NoSuchMap {
		return nil
	}
	return problem.RetryLater(problem.NoPrimary, "the map was deleted and recreated: retry the request")
}

// resolveMap sets mapID and path from the request path.
func (e *exchange) resolveMap() error {
	e.path = e.r.URL.Path
	if name := mapNameFromPath(e.path); name != "" {
		e.path = "/v1" + e.path[len(PathMaps)+1+len(name):]
	}

	var err error
	if name := e.mapName(); name != protocol.DefaultMapName {
		e.mapID, err = e.FindMap(e.r.Context(), name)
	}
	return err
}

// mapName returns the name of the request's map.
func (e *exchange) mapName() string {
	return cmp.Or(mapNameFromPath(e.r.URL.Path), e.HomeMap, protocol.DefaultMapName)
}

// serve dispatches the request by path and method.
func (e *exchange) serve() error {
	method := e.r.Method
	if method == http.MethodHead {
		method = http.MethodGet
	}
	routes := routesForPath(e.path)
	for _, route := range routes {
		if route.method == method {
			e.operation = route.operation
			return route.serve(e)
		}
	}
	if routes == nil {
		return problem.Errorf(problem.NotFound, "no such path: %s", e.r.URL.Path)
	}
	return methodError(routes)
}

// write executes a transaction and sets the result headers. A failed condition is returned as an error.
func (e *exchange) write(t *kv.Txn) (*kv.TxnResult, error) {
	res, err := e.Service.Txn(e.r.Context(), t)
	if problem.CodeOf(err) == problem.KeyNotFound { // Only single-key requests can keep a value or a lease.
		return nil, kv.NotFound(t.Then[0].Key)
	}
	if err != nil {
		return nil, err
	}
	e.setReplicaHeaders(&res.Header)
	h := e.w.Header()
	h[wire.HeaderReplicas] = e.headerValue(strconv.Itoa(res.Replicas))
	if res.Duplicate {
		h[wire.HeaderDuplicate] = trueValue
	}
	switch {
	case res.Succeeded:
		return res, nil
	case len(t.If) > 1 && e.path == PathTxn: // The result does not identify which one failed.
		return nil, problem.Errorf(problem.PreconditionFailed,
			"a precondition failed and nothing was changed: read the keys again")
	}
	return nil, problem.Errorf(problem.PreconditionFailed,
		"precondition failed for key %s: read it again", kv.Quote(t.If[0].Key))
}

// setReplicaHeaders sets the node and revision headers that accompany every response from a replica.
func (e *exchange) setReplicaHeaders(h *kv.Header) {
	out := e.w.Header()
	e.node, e.etag = h.Node, etag(h.Revision)
	out[wire.HeaderNode] = e.headerValue(e.node)
	out[wire.HeaderRevision] = e.headerValue(e.etag[1 : len(e.etag)-1]) // strip the quotes
}

// headerValue returns text as a header value. A response's values share one array to avoid allocations.
func (e *exchange) headerValue(text string) []string {
	if e.headerValues == nil {
		e.headerValues = make([]string, 0, 4)
	}
	e.headerValues = append(e.headerValues, text)
	n := len(e.headerValues)
	return e.headerValues[n-1 : n : n]
}

// sendJSON writes a short JSON response.
func (e *exchange) sendJSON(text []byte) {
	h := e.w.Header()
	h["Content-Type"], h["Cache-Control"] = jsonContentType, noCache
	h["Content-Length"] = []string{strconv.Itoa(len(text))}
	_, _ = httpx.ResponseBodyWriter(e.w, len(text)).Write(text) // the client may have disconnected
}

func (e *exchange) sendNoContent() {
	e.status = http.StatusNoContent
	e.w.WriteHeader(e.status)
}

// fail writes an error response. An error without a code is an internal error and is also logged.
func (e *exchange) fail(err error) {
	h := e.w.Header()
	if h[wire.HeaderNode] == nil { // No replica responded, so the error is local.
		h[wire.HeaderNode] = e.nodeHeader
	}
	delete(h, "Content-Length")
	if allowed, ok := errors.AsType[methodError](err); ok {
		e.status = http.StatusMethodNotAllowed
		httpx.NotAllowed(e.w, e.r, allowed.Error())
		return
	}
	if problem.CodeOf(err) == "" {
		e.Log.Error().Func(logs.Sampled()).Err(err).Str("method", e.r.Method).Str("operation", e.operation).
			Msg("request failed")
	}
	e.Users.AuditDenial(e.r.Context(), e.r.Method, e.r.URL.Path, err)
	e.status = httpx.ErrorStatus(err)
	httpx.WriteError(e.w, err)
}

// parseQuery returns the query parameters. It rejects duplicates and any name not in names, so that misspellings are
// not silently ignored.
func parseQuery(r *http.Request, names ...string) (map[string]string, error) {
	if r.URL.RawQuery == "" {
		return nil, nil
	}
	values, err := url.ParseQuery(r.URL.RawQuery)
	if err != nil {
		return nil, problem.Errorf(problem.BadRequest, "invalid query: %s", err)
	}
	out := make(map[string]string, len(values))
	for name, vals := range values {
		switch {
		case !slices.Contains(names, name) && len(names) == 0:
			return nil, problem.Errorf(problem.BadRequest, "unknown query parameter %q: this request accepts none", name)
		case !slices.Contains(names, name):
			return nil, problem.Errorf(problem.BadRequest,
				"unknown query parameter %q: this request accepts %s", name, strings.Join(names, ", "))
		case len(vals) > 1:
			return nil, problem.Errorf(problem.BadRequest, "duplicate query parameter %s", name)
		}
		out[name] = vals[0]
	}
	return out, nil
}

// singleValue returns a header's value if it occurs exactly once, and "" otherwise.
func singleValue(values []string) string {
	if len(values) != 1 {
		return ""
	}
	return values[0]
}

// parseConsistency returns the requested consistency level and the minimum revision a read may return.
func parseConsistency(h http.Header) (level kv.Consistency, minRevision kv.Revision, err error) {
	if values, ok := h[wire.HeaderConsistency]; ok {
		switch singleValue(values) {
		case wire.Linearizable:
		case wire.Session:
			level = kv.Session
		case wire.Stale:
			level = kv.Stale
		default:
			return 0, 0, problem.Errorf(problem.BadRequest, "invalid %s %q: must be %s, %s or %s",
				wire.HeaderConsistency, values, wire.Linearizable, wire.Session, wire.Stale)
		}
	}
	if values, ok := h[wire.HeaderRevision]; ok {
		if minRevision, err = kv.ParseRevision(singleValue(values)); err != nil {
			return 0, 0, problem.Errorf(problem.BadRequest, "%s: %s", wire.HeaderRevision, err)
		}
	}
	return level, minRevision, nil
}

// parseWriteID returns the ID for a write's Idempotency-Key, or the zero ID if there is none.
func parseWriteID(r *http.Request) (kv.ID, error) {
	switch values := r.Header[wire.HeaderKey]; len(values) {
	case 0:
		return kv.ID{}, nil
	case 1:
		id, err := kv.ParseKey(values[0])
		return id.WithClient(access.ClientKey(r.Context())), err
	}
	return kv.ID{}, problem.Errorf(problem.BadRequest, "duplicate %s header", wire.HeaderKey)
}

// parseRevision parses a read's "revision" parameter. For "" it returns 0, meaning the current revision.
func parseRevision(text string) (rev kv.Revision, err error) {
	if text != "" {
		if rev, err = kv.ParseRevision(text); err != nil || rev == 0 {
			return 0, problem.Errorf(problem.BadRequest, "invalid revision %q: must be a number such as 1042", text)
		}
	}
	return rev, nil
}

// prefixRange returns the key range covered by prefix.
func prefixRange(prefix string) (key, end string, err error) {
	if len(prefix) > kv.MaxKey {
		return "", "", problem.Errorf(problem.BadRequest,
			"prefix too long: %d bytes, limit %d", len(prefix), kv.MaxKey)
	}
	return prefix, kv.PrefixEnd(prefix), nil
}

// retryIfCompacted calls respond, which reads revision rev. If rev is 0, the client wants the current state and does not
// expect Compacted, so respond is retried when a compaction overtakes it. This is safe because respond returns an
// error only if it has sent nothing; see [jsonWriter.abort].
func retryIfCompacted(rev kv.Revision, respond func() error) error {
	for {
		if err := respond(); rev > 0 || problem.CodeOf(err) != problem.Compacted {
			return err
		}
	}
}
