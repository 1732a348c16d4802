package understudy

import (
	"context"
	"net"
	"net/http"
	"sync"
	"time"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/reroute"
	"understudy.example/pkg/transport/rpc"
)

const (
	// dialTimeout is the timeout for connecting to a monitor.
	dialTimeout = time.Second
	// responseTimeout is the timeout for a request to a monitor.
	responseTimeout = time.Second
)

// clusterClient holds the state shared by the per-map clients. Each call to [Open] creates one.
//
// It runs one goroutine each to update the routes from a monitor's event stream, report failed and slow requests, and
// reload credentials, plus one per map to locate the primary. Each [Lock] adds two goroutines, and a third during
// release. [Client.Close] stops them all and waits for them to exit.
type clusterClient struct {
	options    Options
	login      Login
	pool       rpc.Pool     // connections shared by all maps
	http       *http.Client // for the monitors' HTTP API
	routes     *routeTable
	unreported requestCounts

	ctx    context.Context // canceled by Close
	cancel context.CancelFunc
	wg     sync.WaitGroup

	mu      sync.Mutex // guards clients; must be held to call cancel
	clients map[protocol.MapID]*Client
}

// open starts a clusterClient and returns the default map's client. The options must be valid.
func open(o Options, login Login) *Client {
	c := &clusterClient{
		options:    o,
		login:      login,
		routes:     newRouteTable(o.Monitors, o.Log),
		unreported: requestCounts{added: wake.NewNotifier()},
		clients:    map[protocol.MapID]*Client{},
	}
	c.http = &http.Client{Transport: access.UserTransport(&http.Transport{
		DialContext: func(ctx context.Context, network, address string) (net.Conn, error) {
			ctx, cancel := context.WithTimeout(ctx, dialTimeout)
			defer cancel()
			return login.Dial(ctx, network, address)
		},
		DisableCompression: true,
		IdleConnTimeout:    time.Minute,
	}, login.Authorization)}
	c.ctx, c.cancel = context.WithCancel(context.Background())
	defaultMap := c.client(protocol.DefaultMap)
	searchDone := func() bool {
		// If the user has no permission for the default map, switching monitors would not reveal its primary either.
		found := defaultMap.rerouter.HasRoute() || c.routes.accessError(protocol.DefaultMap) != nil
		return found && !c.routes.hasUnannouncedMap()
	}
	c.wg.Go(func() { c.routes.follow(c.ctx, c.http, searchDone) })
	c.wg.Go(func() { c.runReports(c.ctx) })
	c.wg.Go(func() { login.Run(c.ctx) })
	return defaultMap
}

// start runs fn in a goroutine that [Client.Close] waits for, or returns false if the client is closed. The mutex
// prevents a goroutine from being added once Close has started waiting.
func (c *clusterClient) start(fn func()) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.ctx.Err() != nil {
		return false
	}
	c.wg.Go(fn)
	return true
}

// client returns the client for a map, creating it on first use.
func (c *clusterClient) client(id protocol.MapID) *Client {
	c.mu.Lock()
	defer c.mu.Unlock()
	if m := c.clients[id]; m != nil {
		return m
	}
	m := &Client{clusterClient: c, id: id, rerouter: c.startRerouter(c.ctx, id)}
	m.service = c.withCounting(id, m.rerouter)
	c.clients[id] = m
	return m
}

// startRerouter returns a rerouter that tracks the map's primary until ctx is done.
func (c *clusterClient) startRerouter(ctx context.Context, id protocol.MapID) *reroute.Client {
	rerouter := reroute.New(reroute.Options{
		Route:          func() (reroute.Route, <-chan struct{}) { return c.routes.get(id) },
		Map:            id,
		RequestTimeout: c.options.RequestTimeout,
		StoppedErr:     ErrClosed,
		Log:            c.options.Log,
		Connect: func(address string, forward bool) reroute.Node {
			return rpc.NewClient(rpc.ClientOptions{
				Dial:          c.login.Dial,
				Authorization: c.login.Authorization,
				Address:       address,
				Map:           id,
				Forward:       forward,
				Pool:          &c.pool,
			})
		},
	})
	c.wg.Go(func() { _ = rerouter.Run(ctx) }) // Run returns only when ctx is done.
	return rerouter
}
