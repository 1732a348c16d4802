// Package clusterclient connects a program that is not a member to a cluster. It follows the monitors' announcements of
// primaries, looks up maps by name, and reports the program's failed and slow requests. The Go library and the local
// proxy are built on it.
//
// Start with [Cluster] in cluster.go. routes.go tracks the primaries, subscription.go reads their announcements,
// addresses.go lists where to ask for them, lookup.go resolves map names, errors.go explains failures, local.go finds the
// nodes on this machine, and report.go sends the reports.
//
// The package may import other transport packages, pkg/kv, pkg/sys, pkg/protocol and pkg/problem.
package clusterclient

import (
	"context"
	"net"
	"net/http"
	"sync"
	"time"

	"github.com/rs/zerolog"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/quota"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/routing"
	"understudy.example/pkg/transport/rpc"
	"understudy.example/pkg/transport/wire"
)

const (
	// dialTimeout is the timeout for connecting to a monitor.
	dialTimeout = time.Second
	// responseTimeout is the timeout for a request to a monitor.
	responseTimeout = time.Second
)

// Login opens authenticated connections. It must be safe for concurrent use.
type Login interface {
	// Dial connects to a monitor or node, with TLS if the cluster is encrypted.
	Dial(ctx context.Context, network, address string) (net.Conn, error)
	// Authorization returns the current value of the Authorization header, or "" if none is needed.
	Authorization() string
	// Addresses returns the host:port of each process that the login currently lists, if any.
	Addresses() []string
}

// Options configures [Open]. Addresses and Login are required.
type Options struct {
	// Addresses lists the host:port of monitors and nodes, in the order in which they are tried.
	Addresses []string
	Login     Login
	// KnownNodes is what OnKnownNodes last received in an earlier run. The client tries them in addition to Addresses.
	KnownNodes []string
	// OnKnownNodes, if set, receives the addresses of recently announced nodes whenever they change. It runs on a goroutine
	// of its own, and must not modify them.
	OnKnownNodes func(addresses []string)
	// RequestTimeout limits how long a request waits. Zero means [routing.DefaultRequestTimeout].
	RequestTimeout time.Duration
	// Ledger is charged for responses as they arrive. It may be nil.
	Ledger *quota.Ledger
	// ClosedErr is the cause of the requests that fail after [Cluster.Close]. It may be nil.
	ClosedErr error
	// IsLibrary makes the servers count the requests in their metrics, for a program that exports none.
	IsLibrary bool
	// IsLocal reports whether a node's host:port is on this machine, as [IsLocal] does. Such a standby receives the reads
	// that allow a read lease. It may block briefly. Nil means that no node is local.
	IsLocal func(address string) bool
	Log     zerolog.Logger
}

// Cluster is a client's connection to a cluster. It is safe for concurrent use.
//
// It runs one goroutine to update the routes from a monitor's event stream, one to report failed and slow requests, and
// one per map to locate the primary. [Cluster.Close] stops them all and waits for them to exit.
type Cluster struct {
	options    Options
	pool       rpc.Pool     // connections shared by all maps
	http       *http.Client // for the monitors' HTTP API
	routes     *routeTable
	waits      routing.WaitTracker
	unreported requestCounts

	ctx    context.Context // canceled by Close
	cancel context.CancelFunc
	wg     sync.WaitGroup

	mu   sync.Mutex // guards maps; must be held to call cancel
	maps map[protocol.MapID]*Map
}

// Map sends requests to one map. Every request must specify that map's ID.
type Map struct {
	// Router locates the primary, and buffers and retries requests during a failover.
	Router *routing.Client
	// Service is Router, wrapped to report failed and slow requests.
	Service kv.Service
}

// Open returns a Cluster that connects in the background. The caller must call [Cluster.Close].
func Open(o Options) *Cluster {
	addresses := newAddressBook(o.Addresses, o.Login.Addresses)
	addresses.addNodes(o.KnownNodes...)

	c := &Cluster{
		options:    o,
		routes:     newRouteTable(addresses, o.Log),
		unreported: requestCounts{added: wake.NewNotifier()},
		maps:       map[protocol.MapID]*Map{},
	}
	c.http = &http.Client{Transport: access.UserTransport(&http.Transport{
		DialContext: func(ctx context.Context, network, address string) (net.Conn, error) {
			ctx, cancel := context.WithTimeout(ctx, dialTimeout)
			defer cancel()
			return o.Login.Dial(ctx, network, address)
		},
		DisableCompression: true,
		IdleConnTimeout:    time.Minute,
	}, o.Login.Authorization)}
	c.ctx, c.cancel = context.WithCancel(context.Background())

	c.Map(protocol.DefaultMap) // Connect to its primary ahead of the first request.
	events := &subscription{routes: c.routes, http: c.http, isStalled: c.waits.IsStalled}
	c.wg.Go(func() { events.run(c.ctx) })
	c.wg.Go(func() { c.runReports(c.ctx) })
	if o.OnKnownNodes != nil {
		c.wg.Go(func() { addresses.reportNodes(c.ctx, o.OnKnownNodes) })
	}
	if o.IsLocal != nil {
		c.wg.Go(func() { c.routes.locateNodes(c.ctx, o.IsLocal) })
	}
	return c
}

// Close fails the requests in flight and waits for all goroutines to exit. If a request failed recently, it spends up to
// 250 ms reporting that to a monitor. It is idempotent.
func (c *Cluster) Close() {
	// Take the counts first, so that requests canceled by Close are not reported as cluster failures.
	counts := c.unreported.drain()
	monitor := c.routes.currentMonitor()
	wasOpen := c.ctx.Err() == nil

	c.mu.Lock() // See Go.
	c.cancel()
	c.mu.Unlock()
	c.wg.Wait()

	if wasOpen && counts.Failed > 0 && monitor != "" {
		_ = c.sendReport(context.Background(), closeReportTimeout, monitor, counts)
	}
	c.http.CloseIdleConnections()
}

// Context returns a context that is canceled by [Cluster.Close].
func (c *Cluster) Context() context.Context { return c.ctx }

// Go runs fn in a goroutine that [Cluster.Close] waits for, or returns false if c is closed. The mutex prevents a
// goroutine from being added once Close has started waiting.
func (c *Cluster) Go(fn func()) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.ctx.Err() != nil {
		return false
	}
	c.wg.Go(fn)
	return true
}

// Map returns the map with the given ID. From the first call on, c tracks its primary.
func (c *Cluster) Map(id protocol.MapID) *Map {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.maps[id] == nil {
		c.maps[id] = c.startMap(c.ctx, id)
	}
	return c.maps[id]
}

// TemporaryMap is like [Cluster.Map], but tracks the primary only until end is called.
func (c *Cluster) TemporaryMap(id protocol.MapID) (_ *Map, end func()) {
	ctx, end := context.WithCancel(c.ctx)
	return c.startMap(ctx, id), end
}

// ID returns the cluster's ID, or "" until a monitor has announced a primary.
func (c *Cluster) ID() string {
	c.routes.mu.Lock()
	defer c.routes.mu.Unlock()
	return c.routes.cluster
}

// Primary returns the latest announcement of a map's primary, or the zero value if there has been none.
func (c *Cluster) Primary(id protocol.MapID) wire.PrimaryEvent {
	route, _ := c.routes.get(id)
	return route.Primary
}

// startMap returns a Map that tracks its primary until ctx is done.
func (c *Cluster) startMap(ctx context.Context, id protocol.MapID) *Map {
	router := routing.New(routing.Options{
		Route:          func() (routing.Route, <-chan struct{}) { return c.routes.get(id) },
		Map:            id,
		RequestTimeout: c.options.RequestTimeout,
		Waits:          &c.waits,
		StoppedErr:     c.options.ClosedErr,
		Ledger:         c.options.Ledger,
		Log:            c.options.Log,
		Connect: func(address string, forward bool) routing.Node {
			return rpc.NewClient(rpc.ClientOptions{
				Dial:          c.options.Login.Dial,
				Authorization: c.options.Login.Authorization,
				Address:       address,
				Map:           id,
				Forward:       forward,
				Pool:          &c.pool,
				IsLibrary:     c.options.IsLibrary,
				Ledger:        c.options.Ledger,
			})
		},
	})
	c.wg.Go(func() { _ = router.Run(ctx) }) // Run returns only when ctx is done.

	return &Map{Router: router, Service: c.withCounting(id, router)}
}
