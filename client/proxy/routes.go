package proxy

import (
	"context"
	"net"
	"net/http"
	"strings"

	"github.com/go-chi/chi/v5"
	"github.com/go-chi/chi/v5/middleware"

	"understudy.example/client/redis/server"
	"understudy.example/pkg/api/etcdapi"
	"understudy.example/pkg/api/httpapi"
	"understudy.example/pkg/api/httpd"
	"understudy.example/pkg/daemon"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/sys/quota"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/httpx"
	"understudy.example/pkg/transport/routing"
	"understudy.example/pkg/transport/wire"
)

// serveClients serves the client APIs on one socket, in goroutines of servers.
func (p *proxy) serveClients(servers *daemon.Group, s Socket) {
	users := p.users
	if len(s.Passwords) == 0 {
		users = &access.Users{Log: p.Log}
	}

	// etcd clients connect to the members that they are told of, so the route must reveal nothing but this socket.
	route := func() *routing.Route {
		id, _ := p.cluster.CachedMapID(p.Map)
		primary := p.cluster.Primary(id)
		primary.Address = s.Address
		return &routing.Route{Primary: primary}
	}
	etcd := etcdapi.New(etcdapi.Options{
		Service: homeMap{p.service, p.findHomeMap},
		Route:   route,
		Users:   users,
		Name:    processName,
		Address: s.Address,
		Ledger:  p.ledger,
		Cluster: p.cluster.ID,
	})
	servers.Go("grpc", etcd.Run)

	router := p.newRouter(p.serveAdminRequest)
	router.Get("/health", p.serveHealthCheck)
	router.Get(httpapi.PathOpenAPI, httpapi.ServeOpenAPI)
	handler := http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		switch {
		case !httpapi.Handles(r.URL.Path):
			router.ServeHTTP(w, r)
		case p.DevCluster != nil && r.Method == http.MethodGet && r.URL.Query().Has("from"):
			p.DevCluster.ServeHTTP(w, r)
		default:
			p.api.ServeHTTP(w, r)
		}
	})

	o := httpd.Options{
		Handler:     etcd.Handler(handler),
		HTTP2:       etcd,
		Redis:       server.Endpoint{Server: p.redis, Users: users},
		Users:       users,
		AnyHost:     s.AnyHost,
		MustLogIn:   len(s.Passwords) > 0,
		Ledger:      p.ledger,
		OnOverload:  func(*http.Request) { p.metrics.observe(1, 0) },
		Log:         p.Log,
		GracePeriod: gracePeriod,
	}
	if !s.IsUnix() {
		o.HostNames = []string{s.Address}
	}
	servers.Go("http", func(ctx context.Context) error { return httpd.Serve(ctx, linger(s.Listener), o) })
}

func (p *proxy) findHomeMap(ctx context.Context) (kv.MapID, error) { return p.api.FindMap(ctx, p.Map) }

// serveHealth serves only the health checks and metrics on ln, in a goroutine of servers. Other hosts may reach ln
// without a password, so it has quotas of its own.
func (p *proxy) serveHealth(servers *daemon.Group, ln net.Listener) {
	const files = 256 // allows 40 connections from one address

	notFound := func(w http.ResponseWriter, r *http.Request) {
		httpx.WriteError(w, problem.Errorf(problem.NotFound,
			"no such path: %s; this port serves only /livez, /readyz and /metrics", r.URL.EscapedPath()))
	}
	o := httpd.Options{
		Handler: p.newRouter(notFound),
		AnyHost: true,
		Ledger:  quota.NewLedger(quota.LimitsFor(MinMemory, files), access.CallerFromContext),
		Log:     p.Log,
	}
	servers.Go("health", func(ctx context.Context) error { return httpd.Serve(ctx, linger(ln), o) })
}

// newRouter returns a router for the health checks and metrics.
func (p *proxy) newRouter(notFound http.HandlerFunc) *chi.Mux {
	router := chi.NewRouter()
	router.Use(middleware.GetHead)
	router.NotFound(notFound)
	router.MethodNotAllowed(func(w http.ResponseWriter, r *http.Request) { httpx.NotAllowed(w, r, http.MethodGet) })

	router.Get("/livez", func(http.ResponseWriter, *http.Request) {})
	router.Get("/readyz", p.serveHealthCheck)
	router.Method(http.MethodGet, "/metrics", p.metrics.handler)
	return router
}

// serveHealthCheck serves /health and /readyz.
func (p *proxy) serveHealthCheck(w http.ResponseWriter, r *http.Request) {
	w.Header().Set(wire.HeaderRun, p.run)
	p.usage.report(w.Header())
	p.health.ServeHTTP(w, r)
}

// serveAdminRequest responds to the requests that only monitors and nodes serve.
func (p *proxy) serveAdminRequest(w http.ResponseWriter, r *http.Request) {
	if p.DevCluster != nil {
		p.DevCluster.ServeHTTP(w, r)
		return
	}

	httpx.WriteError(w, problem.Errorf(problem.NotFound,
		"the proxy does not serve %s: send admin requests, and those of the CLI and the Go library, to the cluster at %s",
		r.URL.EscapedPath(), strings.Join(p.Addresses, ", ")))
}
