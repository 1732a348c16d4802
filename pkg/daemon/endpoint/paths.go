package endpoint

import (
	"bytes"
	"encoding/json"
	"fmt"
	"net/http"
	"net/url"
	"strings"
	"time"

	"github.com/go-chi/chi/v5"
	"github.com/go-chi/chi/v5/middleware"

	"understudy.example/pkg/daemon"
	"understudy.example/pkg/daemon/httpapi"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/sys/logs"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/rpc"
	"understudy.example/pkg/transport/web"
	"understudy.example/pkg/transport/wire"
	"understudy.example/pkg/webui"
)

// Handlers answer on the paths that monitors and nodes have in common.
type Handlers struct {
	Clients http.Handler // the client API
	Calls   http.Handler // the calls of package rpc
	Health  http.Handler // GET /health
	Metrics http.Handler // GET /metrics
	Data    http.Handler // the keys that the page shows
}

// Router has the HTTP paths of a process, and helpers with which their handlers answer. The process adds its own
// paths before it serves. Package access has checked the caller before a request arrives here.
type Router struct {
	*chi.Mux
	Process      daemon.Options
	Users        *access.Users // writes the audit log; may be nil
	NotFoundHint string        // is appended to the error for a path that does not exist
	clients      http.Handler
	clock        *web.Clock // checks the deadlines of orders
}

// NewRouter returns a router with the paths that monitors and nodes have in common.
func NewRouter(o daemon.Options, h Handlers) *Router {
	r := &Router{Mux: chi.NewRouter(), Process: o, clients: h.Clients, clock: web.NewClock(o.Log)}
	r.NotFound(r.notFound)
	r.MethodNotAllowed(r.methodNotAllowed)
	r.Use(middleware.GetHead)
	for _, path := range httpapi.Patterns() {
		r.Handle(path, h.Clients)
	}
	r.Get(httpapi.PathOpenAPI, httpapi.ServeOpenAPI)
	r.Method(http.MethodGet, rpc.Path, h.Calls)
	r.AddCheck("/health", h.Health.ServeHTTP)
	r.Method(http.MethodGet, "/metrics", h.Metrics)
	r.Get(webui.Files, webui.ServeFile)
	r.Method(http.MethodGet, webui.PathData, h.Data)
	r.Method(http.MethodGet, wire.PathClock, r.clock)
	r.AddAdminRoutes(func(m chi.Router) { m.Post("/v1/freeze", r.freeze) })
	return r
}

// reportBytes is charged for a report such as the status or the metrics, whose size is unknown until it is built. That
// bounds how many reports one caller has in memory. Only the largest clusters have larger ones.
const reportBytes = 1 << 20

// ServeHTTP implements [http.Handler]. Requests of the client API bypass chi. They are by far the most frequent, and
// routing them would take longer than answering them. Every report is charged here, so a new path cannot forget it.
func (r *Router) ServeHTTP(w http.ResponseWriter, req *http.Request) {
	if httpapi.Handles(req.URL.Path) {
		r.clients.ServeHTTP(w, req)
		return
	}
	if access.IsReport(req) {
		if err := web.ChargeOf(req.Context()).Hold(req.Context(), reportBytes); err != nil {
			web.WriteError(w, err)
			return
		}
	}
	r.Mux.ServeHTTP(w, req)
}

// AddCheck adds the path of a health check, for GET and for OPTIONS, which some load balancers send.
func (r *Router) AddCheck(path string, h http.HandlerFunc) {
	r.Get(path, h)
	r.Options(path, h)
}

// AddAdminRoutes calls add to register the paths of orders. These paths refuse an order whose sender has given up already.
func (r *Router) AddAdminRoutes(add func(chi.Router)) {
	r.Group(func(m chi.Router) {
		m.Use(r.clock.Guard)
		add(m)
	})
}

// Respond sends v as JSON.
func (r *Router) Respond(w http.ResponseWriter, req *http.Request, status int, v any) {
	text, err := json.Marshal(v)
	if err != nil {
		r.Fail(w, req, fmt.Errorf("encode response: %w", err))
		return
	}
	web.WriteJSON(w, status, append(text, '\n'))
}

// RespondOrFail answers with err if that is not nil, and otherwise with v as JSON.
func (r *Router) RespondOrFail(w http.ResponseWriter, req *http.Request, v any, err error) {
	if err != nil {
		r.Fail(w, req, err)
		return
	}
	r.Respond(w, req, http.StatusOK, v)
}

// Fail answers with err. An error without a code is a fault of this program, so it is logged too.
func (r *Router) Fail(w http.ResponseWriter, req *http.Request, err error) {
	if problem.CodeOf(err) == "" && req.Context().Err() == nil {
		r.Process.Log.Error().Func(logs.Sampled()).Err(err).Str("method", req.Method).Str("path", req.URL.Path).
			Msg("request failed")
	}
	r.Users.AuditDenial(req.Context(), req.Method, req.URL.Path, err)
	w.Header().Set(wire.HeaderNode, r.Process.Name)
	web.WriteError(w, err)
}

func (r *Router) notFound(w http.ResponseWriter, req *http.Request) {
	r.Fail(w, req, problem.Errorf(problem.NotFound, "no such path: %s%s", req.URL.EscapedPath(), r.NotFoundHint))
}

// methodNotAllowed answers with the methods that the path has. Chi does not pass them to a custom handler, so each
// method is tried.
func (r *Router) methodNotAllowed(w http.ResponseWriter, req *http.Request) {
	path := req.URL.RawPath
	if path == "" {
		path = req.URL.Path
	}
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
	web.NotAllowed(w, req, strings.Join(allowed, ", "))
}

// ReadAdminRequest reads an operator's order. An empty body is an order without options. Unknown fields are
// refused, because they might have been meant to restrict the order.
func ReadAdminRequest[T any](w http.ResponseWriter, r *http.Request) (req T, err error) {
	data, err := web.ReadJSON(w, r, wire.MaxAdminRequest)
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

// freeze answers the order to stop this process for a while, as if it hung. Operators use it to try a failover.
func (r *Router) freeze(w http.ResponseWriter, req *http.Request) {
	var o wire.Freeze
	err := r.MayKill()
	if err == nil {
		o, err = ReadAdminRequest[wire.Freeze](w, req)
	}
	if err == nil {
		err = o.Check()
	}
	if err == nil {
		err = r.Process.Freeze(time.Duration(o.For))
	}
	if err != nil {
		r.Fail(w, req, err)
		return
	}
	r.Users.Audit(req.Context(), access.AuditAdmin, "freeze", r.Process.Name).Dur("for_ms", time.Duration(o.For)).
		Msg("frozen on request")
	r.Respond(w, req, http.StatusAccepted, wire.Freeze{Node: r.Process.Name, For: o.For})
}

// MayKill returns an error unless the process was started with --allow-kill, which lets operators kill or freeze it.
func (r *Router) MayKill() error {
	if !r.Process.AllowKill {
		return problem.Errorf(problem.Forbidden,
			"%s cannot be killed or frozen over HTTP: it was started without --allow-kill", r.Process.Name)
	}
	return nil
}

// PathName returns the unescaped value of {name} in the path of a request, or "" if the route has none. Chi matches the
// escaped path if the URL has one, and does not unescape the value then.
func PathName(r *http.Request) (string, error) {
	name := chi.URLParam(r, "name")
	if r.URL.RawPath == "" {
		return name, nil
	}
	plain, err := url.PathUnescape(name)
	if err != nil {
		return "", problem.Errorf(problem.BadRequest, "invalid name %q in path: %v", name, err)
	}
	return plain, nil
}
