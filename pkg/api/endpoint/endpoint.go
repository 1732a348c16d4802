// Package endpoint assembles everything a monitor or node serves on its single port: the two client APIs, RPCs from
// other processes, health checks, metrics, the web UI and the freeze request. Routes and limits that every process
// needs belong here.
//
// A process creates an [Endpoint] with [New], adds its own routes to the [Router], permits them in package access, and
// calls [Endpoint.Start]. Start with endpoint.go; the router is in paths.go and the health check in health.go.
//
// The package may import the rest of pkg, except the library and the test helpers.
package endpoint

import (
	"context"
	"net"
	"net/http"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promhttp"

	"understudy.example/pkg/api/httpapi"
	"understudy.example/pkg/api/httpd"
	"understudy.example/pkg/api/uiserver"
	"understudy.example/pkg/daemon"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/redis/collection"
	"understudy.example/pkg/sys/quota"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/httpx"
	"understudy.example/pkg/transport/requeststats"
	"understudy.example/pkg/transport/routing"
	"understudy.example/pkg/transport/rpc"
	"understudy.example/pkg/transport/wire"
)

// shutdownGrace is how long in-flight requests may run after shutdown starts.
const shutdownGrace = 2 * time.Second

// Options configures an [Endpoint]. Its callbacks must be safe for concurrent use.
type Options struct {
	daemon.Options
	Users        *access.Users
	Metrics      *prometheus.Registry  // served at GET /metrics
	RequestStats *requeststats.Counter // records client failures and waits; may be nil

	// ConfigureClient fills in the options for a map's client from the process's local state. It returns an error if
	// the map does not exist.
	ConfigureClient func(*routing.Options) error
	// LocalReplica returns the local replica of a map. It is nil if the process hosts no replicas.
	LocalReplica func(protocol.MapID) routing.LocalReplica
	// ResolveMap resolves a map name to its ID.
	ResolveMap func(name string) (protocol.MapID, error)
	// MapName returns a map's name for the audit log. It may be nil.
	MapName func(protocol.MapID) string
	// RefreshMap is [httpapi.Options.RefreshMap]. It may be nil.
	RefreshMap func(ctx context.Context, name string) error
	// Observe, if not nil, is called for every request to package httpapi's routes, including rejected ones.
	Observe func(operation string, status int, node string, latency time.Duration)

	// These fields configure the etcd API, which is disabled if NewEtcd is nil.
	NewEtcd NewEtcd
	Size    func() int64  // returns the default map's size in bytes
	Cluster func() string // returns the cluster ID
}

// Etcd is the etcd API. It is injected so that users of package understudytest need not compile gRPC.
type Etcd interface {
	httpd.Protocol
	// Handler serves the API's JSON requests and passes all others to next.
	Handler(next http.Handler) http.Handler
	// Run serves gRPC until Shutdown is called.
	Run(context.Context) error
}

// NewEtcd constructs the etcd API for an endpoint, backed by service.
type NewEtcd func(e *Endpoint, o Options, service kv.Service) Etcd

// EtcdListener is a listener on which package understudytest also serves the etcd API. It keeps this package's types
// out of that package's public signatures.
type EtcdListener struct {
	net.Listener // nil for an in-memory network
	New          NewEtcd
}

// Endpoint serves a process's port. Requests from both client APIs go through Maps, which routes them to the map's
// primary, local or remote. Other processes and the Go library use package rpc.
type Endpoint struct {
	*Router
	Maps    *routing.Maps // one client per map
	Clients *httpapi.API
	Ledger  *quota.Ledger // per-caller quotas
	// Stopping is canceled when shutdown starts. Streams must then return; other requests get two more seconds.
	Stopping context.Context

	opts      Options
	metrics   *requestMetrics
	stop      context.CancelFunc
	etcd      Etcd // nil without Options.NewEtcd
	rpcServer *rpc.Server
}

// New returns an Endpoint. It serves nothing until [Endpoint.Start] is called.
func New(o Options) *Endpoint {
	e := &Endpoint{opts: o, metrics: newRequestMetrics(o.Metrics)}
	if o.Users != nil {
		o.Users.Log = o.Log
		o.Users.MapName = o.MapName
	}

	e.Ledger = quota.NewLedger(o.Limits(), access.CallerFromContext)
	e.Stopping, e.stop = context.WithCancel(context.Background())

	if o.LocalReplica == nil {
		err := problem.Errorf(problem.NotPrimary, "%s is a monitor and has no replica", o.Name)
		rejecting := noReplica{kv.ErrorService{Err: err}}
		e.opts.LocalReplica = func(protocol.MapID) routing.LocalReplica { return rejecting }
	}

	pool := &rpc.Pool{IsMonitor: o.LocalReplica == nil}
	e.Maps = routing.NewMaps(func(id protocol.MapID) (*routing.Client, error) {
		opts := routing.Options{
			Map: id, Dial: o.Network.Dial, LocalAddress: o.Address(), Ledger: e.Ledger, Pool: pool,
			Log: o.Log.With().Str("component", "failover").Logger(),
		}
		if o.LocalReplica != nil {
			opts.Local = o.LocalReplica(id)
		}
		if err := o.ConfigureClient(&opts); err != nil {
			return nil, err
		}
		return routing.New(opts), nil
	})

	if o.RequestStats == nil {
		o.RequestStats = requeststats.NewCounter()
		e.opts.RequestStats = o.RequestStats
	}
	guarded := collection.Guard{Service: auditedService{e.Maps.Service(), o.Users}}
	service := requeststats.Instrument(guarded, o.RequestStats.Add)

	e.Clients = httpapi.New(httpapi.Options{
		Service:    service,
		Replicas:   e.Maps,
		ResolveMap: o.ResolveMap,
		RefreshMap: o.RefreshMap,
		Users:      o.Users,
		Name:       o.Name,
		Observe:    e.observeHTTP,
		Log:        o.Log,
	})
	if o.NewEtcd != nil {
		e.etcd = o.NewEtcd(e, o, requeststats.Instrument(service, e.metrics.etcd.observe))
	}

	e.rpcServer = rpc.NewServer(rpc.Services{
		Local:        kv.ByMap(func(id protocol.MapID) (kv.Service, error) { return e.opts.LocalReplica(id), nil }),
		Any:          e.Maps.Forwarder(),
		Users:        o.Users,
		CheckServing: e.checkServing,
		WrapLibrary:  e.metrics.instrumentLibrary,
	}, e.Ledger, o.Log.With().Str("component", "rpc").Logger())

	data := uiserver.NewDataReader(e.Maps.Service(), o.ResolveMap, o.Users)
	if o.Network.DialNew != nil { // An in-memory cluster has no network.
		data.MapSize = e.mapSize
	}

	e.Router = NewRouter(o.Options, Handlers{
		Clients: e.Clients,
		RPC:     e.rpcServer,
		Health:  NewMapHealth(e.Maps.Service(), protocol.DefaultMap),
		Metrics: promhttp.HandlerFor(o.Metrics, promhttp.HandlerOpts{}),
		Data:    data,
	})
	e.Router.Users = o.Users
	return e
}

// mapSize asks a map's primary for its size. The caller must have authorized the user in ctx.
func (e *Endpoint) mapSize(ctx context.Context, id protocol.MapID, name string) (wire.MapSize, error) {
	route := e.Maps.Route(id)
	if route == nil || route.Primary.Address == "" {
		return wire.MapSize{}, problem.Errorf(problem.NoPrimary, "map %s has no primary", name)
	}

	// Only an open web UI calls this, so a connection pool is not worth its lifecycle.
	transport := &http.Transport{DialContext: e.opts.Network.DialNew, DisableKeepAlives: true}
	defer transport.CloseIdleConnections() // This also cancels a pending dial.
	client := &http.Client{Transport: access.Transport(transport)}

	var status wire.MapStatus
	err := httpx.Call(ctx, client, http.MethodGet, route.Primary.Address, wire.PathMaps+"/"+name, nil, &status)
	return status.Size, err
}

// auditedService records bulk deletions from the HTTP and etcd APIs in the audit log. Package rpc audits those from the
// Go library.
type auditedService struct {
	kv.Service
	users *access.Users
}

// Txn implements [kv.Service].
func (a auditedService) Txn(ctx context.Context, t *kv.Txn) (*kv.TxnResult, error) {
	res, err := a.Service.Txn(ctx, t)
	a.users.AuditTxn(ctx, t, res, err)
	return res, err
}

// noReplica is a monitor's placeholder for a replica. It rejects every request with NotPrimary.
type noReplica struct{ kv.ErrorService }

// CheckServing implements [routing.LocalReplica].
func (n noReplica) CheckServing(context.Context) error { return n.Err }

// checkServing returns nil if this process is a map's serving primary or, if forward is set, can reach the primary.
func (e *Endpoint) checkServing(ctx context.Context, id protocol.MapID, forward bool) error {
	if forward {
		return e.Maps.CheckDirectRoute(ctx, id)
	}
	return e.opts.LocalReplica(id).CheckServing(ctx)
}

// Start serves requests on ln in goroutines of g and returns immediately. When g stops, watches are canceled and
// requests stop waiting for a primary. Other requests have two seconds to finish.
func (e *Endpoint) Start(g *daemon.Group, ln net.Listener) {
	// The routing client must outlive the HTTP server, which needs it to finish in-flight requests.
	routingCtx, stopRouting := context.WithCancel(context.WithoutCancel(g.Context()))
	g.Go("failover", func(context.Context) error { return e.Maps.Run(routingCtx) })
	var handler http.Handler = e.Router
	if e.etcd != nil {
		handler = e.etcd.Handler(handler)
		g.Go("grpc", e.etcd.Run)
	}
	g.Go("http", func(ctx context.Context) error {
		defer stopRouting()
		defer context.AfterFunc(ctx, func() {
			e.Maps.Drain()
			e.Clients.Drain()
			e.stop()
		})()
		return httpd.Serve(ctx, ln, httpd.Options{
			Handler:     handler,
			HTTP2:       e.etcd,
			HostNames:   e.opts.HostNames(),
			Users:       e.opts.Users,
			Ledger:      e.Ledger,
			OnOverload:  e.countRejection,
			Log:         e.opts.Log,
			GracePeriod: shutdownGrace,
		})
	})
	g.Go("calls", e.shutdownRPC)
	g.Go("secret", e.opts.ReloadSecret)
	g.Go("restart check", e.opts.CheckRestart)
	g.Go("supervisor", func(ctx context.Context) error {
		return e.opts.Supervisor.Run(ctx, e.opts.Network, ln.Addr().String(), "/readyz", e.opts.Log)
	})
}

// countRejection records a client API request as failed after it was rejected for exceeding its caller's quota.
func (e *Endpoint) countRejection(r *http.Request) {
	if !httpapi.Handles(r.URL.Path) {
		return
	}
	e.opts.RequestStats.Add(1, 0)
	e.observeHTTP("other", http.StatusServiceUnavailable, "", 0)
}

// shutdownRPC stops the RPC server once ctx is done, giving in-flight calls the same grace period as HTTP requests.
func (e *Endpoint) shutdownRPC(ctx context.Context) error {
	<-ctx.Done()
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), shutdownGrace)
	defer cancel()
	if err := e.rpcServer.Shutdown(ctx); err != nil {
		e.opts.Log.Warn().Err(err).Msg("aborted in-flight RPCs at shutdown")
	}
	return nil
}
