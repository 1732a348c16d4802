// Package endpoint is the one port of a monitor or a node, with all that both serve there: the
// requests of clients, the calls of other processes, health checks, metrics and the order to freeze.
// A path or a limit of every process is added here.
//
// [New] makes an endpoint. The process adds paths of its own to the [Router], and permits them in
// package access. [Endpoint.Start] serves them.
package endpoint

import (
	"context"
	"net"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promhttp"

	"understudy.example/pkg/daemon"
	"understudy.example/pkg/daemon/etcdapi"
	"understudy.example/pkg/daemon/httpapi"
	"understudy.example/pkg/daemon/httpd"
	"understudy.example/pkg/daemon/page"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/quota"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/reroute"
	"understudy.example/pkg/transport/rpc"
	"understudy.example/pkg/transport/tally"
)

// grace bounds how long pending requests may take when the process stops.
const grace = 2 * time.Second

// Options are what [New] needs. The functions may be called concurrently.
type Options struct {
	daemon.Options
	Users   *access.Users
	Metrics *prometheus.Registry // for GET /metrics
	Waits   *tally.Counter       // gets the failures and waits of the clients of this process; may be nil

	// Reach adds to the options of a map's client what this process knows of the map, or returns an
	// error if there is no such map.
	Reach func(*reroute.Options) error
	// Own returns the replica of a map in this process; nil: it has none of any map.
	Own func(protocol.MapID) reroute.Own
	// MapNamed returns the id of a map.
	MapNamed func(name string) (protocol.MapID, error)
	// Observe is called for each answered request of the client API. It may be nil.
	Observe func(operation string, status int, node string, took time.Duration)

	Size    func() int64  // of the default map in bytes, for clients of etcd
	Cluster func() string // the cluster's id
}

// Endpoint is the port of one process.
type Endpoint struct {
	*Router
	Maps    *reroute.Maps // the clients of all maps
	Clients *httpapi.API
	Memory  *quota.Budget // of all requests
	// Ending ends when the process stops. Streams must end then, and other requests have a moment.
	Ending context.Context

	opts  Options
	end   context.CancelFunc
	etcd  *etcdapi.API
	calls *rpc.Server
}

// New returns the endpoint of a process.
func New(o Options) *Endpoint {
	e := &Endpoint{opts: o, Memory: quota.NewBudget(quota.DefaultBudget, access.ClientOf)}
	e.Ending, e.end = context.WithCancel(context.Background())
	if o.Own == nil {
		none := noReplica{kv.Refusing{Why: problem.Errorf(problem.NotPrimary, "%s is a monitor, and has no replica", o.Name)}}
		e.opts.Own = func(protocol.MapID) reroute.Own { return none }
	}
	pool := new(rpc.Pool)
	e.Maps = reroute.NewMaps(func(id protocol.MapID) (*reroute.Client, error) {
		reach := reroute.Options{
			Map: id, Dial: o.Network.Dial, OwnAddress: o.Address(), Budget: e.Memory, Pool: pool,
			Log: o.Log.With().Str("component", "failover").Logger(),
		}
		if o.Own != nil {
			reach.Own = o.Own(id)
		}
		if err := o.Reach(&reach); err != nil {
			return nil, err
		}
		return reroute.New(reach), nil
	})
	if o.Waits == nil {
		o.Waits = tally.NewCounter()
	}
	counted := tally.Observed(e.Maps.Service(), o.Waits.Add)
	e.Clients = httpapi.New(httpapi.Options{
		Service: counted, Replicas: e.Maps, Maps: o.MapNamed, Users: o.Users, Name: o.Name, Budget: e.Memory,
		Closed: e.Maps.Closed, Observe: o.Observe, Overloaded: func() { o.Waits.Add(1, 0) }, Log: o.Log,
	})
	e.etcd = etcdapi.New(etcdapi.Options{
		Service: counted, View: func() *reroute.View { return e.Maps.View(protocol.DefaultMap) }, Users: o.Users, Name: o.Name, Address: o.Address(),
		Budget: e.Memory, Cluster: o.Cluster, Size: o.Size,
	})
	e.calls = rpc.NewServer(rpc.Services{
		Local: kv.ByMap(func(id protocol.MapID) (kv.Service, error) { return e.opts.Own(id), nil }), Any: e.Maps.Once(), Users: o.Users, Serves: e.serves,
	}, e.Memory, o.Log.With().Str("component", "rpc").Logger())
	e.Router = NewRouter(o.Options, Handlers{
		Clients: e.Clients, Calls: e.calls, Health: HealthOf(e.Maps.Service(), protocol.DefaultMap), Metrics: promhttp.HandlerFor(o.Metrics, promhttp.HandlerOpts{}),
		Data: page.NewDataReader(e.Maps.Service(), o.MapNamed, o.Users),
	})
	return e
}

// noReplica stands for the replicas of a monitor.
type noReplica struct{ kv.Refusing }

// Serves implements [reroute.Own].
func (n noReplica) Serves(context.Context) error { return n.Why }

// serves returns nil if this process is the serving primary of a map or, with forward, reaches it.
func (e *Endpoint) serves(ctx context.Context, id protocol.MapID, forward bool) error {
	if forward {
		return e.Maps.Reached(ctx, id)
	}
	return e.opts.Own(id).Serves(ctx)
}

// Start serves requests on ln in goroutines of g. When g stops, watches end, and no request waits
// for a primary any more. Others get a moment to finish.
func (e *Endpoint) Start(g *daemon.Group, ln net.Listener) {
	// The reroute client must outlive the HTTP server, which finishes pending requests with it.
	carrying, carried := context.WithCancel(context.WithoutCancel(g.Context()))
	g.Go("failover", func(context.Context) error { return e.Maps.Run(carrying) })
	g.Go("http", func(ctx context.Context) error {
		defer carried()
		defer context.AfterFunc(ctx, func() { e.Maps.Drain(); e.Clients.Drain(); e.end() })()
		return httpd.Serve(ctx, ln, httpd.Options{
			Handler: e.etcd.Handler(e.Router), HTTP2: e.etcd, Names: e.opts.HostNames(), Users: e.opts.Users, Log: e.opts.Log, Grace: grace,
		})
	})
	g.Go("grpc", e.etcd.Run)
	g.Go("calls", e.endCalls)
	g.Go("secret", e.opts.FollowSecret)
	g.Go("supervisor", func(ctx context.Context) error {
		return e.opts.Supervisor.Run(ctx, e.opts.Network, ln.Addr().String(), e.opts.Log)
	})
}

// endCalls gives pending requests of other processes the same grace as HTTP requests.
func (e *Endpoint) endCalls(ctx context.Context) error {
	<-ctx.Done()
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), grace)
	defer cancel()
	if err := e.calls.Shutdown(ctx); err != nil {
		e.opts.Log.Warn().Err(err).Msg("pending requests of other processes were aborted")
	}
	return nil
}
