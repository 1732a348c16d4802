package endpoint

import (
	"bytes"
	"cmp"
	"encoding/json"
	"fmt"
	"net/http"
	"net/http/pprof"
	"net/url"
	"strings"
	"time"

	"github.com/go-chi/chi/v5"
	"github.com/go-chi/chi/v5/middleware"

	"understudy.example/pkg/api/httpapi"
	"understudy.example/pkg/daemon"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/sys/logs"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/httpx"
	"understudy.example/pkg/transport/rpc"
	"understudy.example/pkg/transport/wire"
	"understudy.example/pkg/webui"
)

// Handlers holds the handlers for the routes common to monitors and nodes.
type Handlers struct {
	Clients http.Handler // the client API
	RPC     http.Handler // package rpc
	Health  http.Handler // GET /health
	Metrics http.Handler // GET /metrics
	Data    http.Handler // the web UI's data browser
}

// Router holds a process's HTTP routes and provides response helpers for their handlers. A process adds its own routes
// before serving. Requests have already been checked by package access.
type Router struct {
	*chi.Mux
	Process      daemon.Options
	Users        *access.Users // writes the audit log; may be nil
	NotFoundHint string        // appended to the error for an unknown path
	clients      http.Handler
	clock        *httpx.Clock // enforces admin request deadlines
}

// NewRouter returns a Router with the routes common to monitors and nodes.
func NewRouter(args daemon.Options, h Handlers) *Router {
	r := &Router{Mux: chi.NewRouter(), Process: args, clients: h.Clients, clock: httpx.NewClock(args.Log)}
	r.NotFound(r.notFound)
	r.MethodNotAllowed(r.methodNotAllowed)
	r.Use(middleware.GetHead)
	for _, path := range httpapi.Patterns() {
		r.Handle(path, h.Clients)
	}
	r.Get(httpapi.PathOpenAPI, httpapi.ServeOpenAPI)
	r.Method(http.MethodGet, rpc.Path, h.RPC)
	r.AddCheck("/health", h.Health.ServeHTTP)
	r.Method(http.MethodGet, "/metrics", h.Metrics)
	r.Get(webui.Files, webui.ServeFile)
	r.Method(http.MethodGet, webui.PathData, h.Data)
	r.Method(http.MethodGet, wire.PathClock, r.clock)
	r.Get("/debug/pprof/*", r.serveProfile)
	r.AddAdminRoutes(func(m chi.Router) { m.Post("/v1/freeze", r.freeze) })
	return r
}

// reportBytes is the flat charge for a report such as the status or the metrics, whose size is unknown until it is
// built. It limits how many reports one caller can hold in memory. Only the largest clusters exceed it.
const reportBytes = 1 << 20

// ServeHTTP implements [http.Handler]. Client API requests bypass chi because they are by far the most frequent and
// routing would take longer than serving them. Reports are charged here so that new routes cannot omit the charge.
func (r *Router) ServeHTTP(w http.ResponseWriter, req *http.Request) {
	if httpapi.Handles(req.URL.Path) {
		r.clients.ServeHTTP(w, req)
		return
	}
	if access.IsReport(req) {
		if err := httpx.ChargeFromContext(req.Context()).Resize(req.Context(), reportBytes); err != nil {
			httpx.WriteError(w, err)
			return
		}
	}
	r.Mux.ServeHTTP(w, req)
}

// AddCheck registers a health check for GET and for OPTIONS, which some load balancers use.
func (r *Router) AddCheck(path string, h http.HandlerFunc) {
	r.Get(path, h)
	r.Options(path, h)
}

// AddAdminRoutes calls add to register admin routes, which reject requests whose deadline has already passed.
func (r *Router) AddAdminRoutes(add func(chi.Router)) {
	r.Group(func(m chi.Router) {
		m.Use(r.clock.Guard)
		add(m)
	})
}

// Respond writes v as JSON.
func (r *Router) Respond(w http.ResponseWriter, req *http.Request, status int, v any) {
	body, err := json.Marshal(v)
	if err != nil {
		r.Fail(w, req, fmt.Errorf("encode response: %w", err))
		return
	}
	httpx.WriteJSON(w, status, append(body, '\n'))
}

// RespondOrFail writes err if it is not nil, and otherwise v as JSON.
func (r *Router) RespondOrFail(w http.ResponseWriter, req *http.Request, v any, err error) {
	if err != nil {
		r.Fail(w, req, err)
		return
	}
	r.Respond(w, req, http.StatusOK, v)
}

// Fail writes an error response. An error without a code is an internal error and is also logged.
func (r *Router) Fail(w http.ResponseWriter, req *http.Request, err error) {
	if problem.CodeOf(err) == "" && req.Context().Err() == nil {
		r.Process.Log.Error().Func(logs.Sampled()).Err(err).Str("method", req.Method).Str("path", req.URL.Path).
			Msg("request failed")
	}
	r.Users.AuditDenial(req.Context(), req.Method, req.URL.Path, err)
	w.Header().Set(wire.HeaderNode, r.Process.Name)
	httpx.WriteError(w, err)
}

func (r *Router) notFound(w http.ResponseWriter, req *http.Request) {
	r.Fail(w, req, problem.Errorf(problem.NotFound, "no such path: %s%s", req.URL.EscapedPath(), r.NotFoundHint))
}

// methodNotAllowed responds with the methods the path supports. Chi does not pass them to a custom handler, so each one
// is probed.
func (r *Router) methodNotAllowed(w http.ResponseWriter, req *http.Request) {
	path := cmp.Or(req.URL.RawPath, req.URL.Path)
	var allowed []string
	methods := []string{
		http.MethodGet, http.MethodOptions, http.MethodPost, http.MethodPut, http.MethodPatch, http.MethodDelete,
	}
	for _, m := range methods {
		if r.Match(chi.NewRouteContext(), m, path) {
			allowed = append(allowed, m)
		}
	}
	if allowed == nil {
		r.notFound(w, req)
		return
	}
	w.Header().Set(wire.HeaderNode, r.Process.Name)
	httpx.NotAllowed(w, req, strings.Join(allowed, ", "))
}

// ReadAdminRequest decodes an admin request. An empty body yields the zero value. Unknown fields are rejected because
// they may have been meant to restrict the request.
func ReadAdminRequest[T any](w http.ResponseWriter, r *http.Request) (req T, err error) {
	data, err := httpx.ReadJSON(w, r, wire.MaxAdminRequest)
	if err != nil || len(bytes.TrimSpace(data)) == 0 {
		return req, err
	}
	dec := json.NewDecoder(bytes.NewReader(data))
	dec.DisallowUnknownFields()
	err = dec.Decode(&req)
	if err == nil && !dec.More() {
		return req, nil
	}
	return req, problem.Errorf(problem.BadRequest, "invalid JSON in admin request: %v", err)
}

// freeze handles a request to suspend this process temporarily, simulating a hang. Operators use it to test failover.
func (r *Router) freeze(w http.ResponseWriter, req *http.Request) {
	args, err := r.startFreeze(w, req)
	if err != nil {
		r.Fail(w, req, err)
		return
	}
	r.Users.Audit(req.Context(), access.AuditAdmin, "freeze", r.Process.Name).Dur("for_ms", time.Duration(args.Duration)).
		Msg("frozen on request")
	r.Respond(w, req, http.StatusAccepted, wire.Freeze{Node: r.Process.Name, Duration: args.Duration})
}

// startFreeze validates a request to freeze, carries it out, and returns its arguments.
func (r *Router) startFreeze(w http.ResponseWriter, req *http.Request) (wire.Freeze, error) {
	if err := r.CheckKillAllowed(); err != nil {
		return wire.Freeze{}, err
	}

	args, err := ReadAdminRequest[wire.Freeze](w, req)
	if err != nil {
		return wire.Freeze{}, err
	}
	if err := args.Check(); err != nil {
		return wire.Freeze{}, err
	}
	return args, r.Process.Freeze(time.Duration(args.Duration))
}

// serveProfile serves package pprof's profiles. It omits the command line, which can contain a webhook's token.
func (r *Router) serveProfile(w http.ResponseWriter, req *http.Request) {
	if !r.Process.Pprof {
		r.Fail(w, req, problem.Errorf(problem.NotFound, "profiling is disabled: start %s with --pprof", r.Process.Name))
		return
	}

	w = httpx.WithWriteDeadlines(w)
	switch chi.URLParam(req, "*") {
	case "profile":
		pprof.Profile(w, req)
	case "trace":
		pprof.Trace(w, req)
	default:
		pprof.Index(w, req)
	}
}

// CheckKillAllowed returns an error unless the process was started with --allow-kill, which lets operators kill or
// freeze it.
func (r *Router) CheckKillAllowed() error {
	if !r.Process.AllowKill {
		return problem.Errorf(problem.Forbidden,
			"%s cannot be killed or frozen over HTTP: it was started without --allow-kill", r.Process.Name)
	}
	return nil
}

// PathName returns the unescaped {name} path parameter, or "" if the route has none. Chi matches against the escaped
// path if the URL has one, and then leaves the value escaped.
func PathName(r *http.Request) (string, error) { return PathParam(r, "name") }

// PathParam is like [PathName] for the route parameter key.
func PathParam(r *http.Request, key string) (string, error) {
	name := chi.URLParam(r, key)
	if r.URL.RawPath == "" {
		return name, nil
	}
	unescaped, err := url.PathUnescape(name)
	if err != nil {
		return "", problem.Errorf(problem.BadRequest, "invalid name %q in path: %v", name, err)
	}
	return unescaped, nil
}
