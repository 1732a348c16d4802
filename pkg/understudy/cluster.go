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
	"understudy.example/pkg/transport/secure"
)

const (
	// dialTimeout bounds an attempt to connect to a monitor.
	dialTimeout = time.Second
	// responseTimeout bounds a request to a monitor.
	responseTimeout = time.Second
)

// clusterClient is the state that the clients of all maps have in common. Each call of [Open] creates one.
//
// It runs these goroutines, which [Client.Close] ends and waits for: one reads a monitor's events into views,
// one reports failed and slow requests, one reads the credentials again, and one for each map finds its
// primary. Each [Lock] has two more, and one for its release.
type clusterClient struct {
	options    Options
	login      *secure.Login
	pool       rpc.Pool     // the connections that carry the requests of all maps
	http       *http.Client // for the monitors' HTTP interface
	routes     *routeTable
	unreported requestCounts

	ctx     context.Context // canceled by Close
	cancel  context.CancelFunc
	running sync.WaitGroup

	mu      sync.Mutex // guards clients, and is held to call cancel
	clients map[protocol.MapID]*Client
}

// open starts a clusterClient with valid options, and returns the client of the default map.
func open(o Options, login *secure.Login) *Client {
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
		// Without access to the default map, another monitor would not lead to its primary either.
		found := defaultMap.rerouter.HasRoute() || c.routes.accessError(protocol.DefaultMap) != nil
		return found && !c.routes.lacksNamedMap()
	}
	c.running.Go(func() { c.routes.follow(c.ctx, c.http, searchDone) })
	c.running.Go(func() { c.runReports(c.ctx) })
	c.running.Go(func() { login.Run(c.ctx) })
	return defaultMap
}

// start runs fn in a goroutine that [Client.Close] waits for. It returns false instead if the client is closed. The
// mutex keeps it from adding a goroutine while Close is already waiting.
func (c *clusterClient) start(fn func()) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.ctx.Err() != nil {
		return false
	}
	c.running.Go(fn)
	return true
}

// client returns the client of a map, and creates it at the first call.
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

// startRerouter returns a rerouter for a map. It follows the map's primary until ctx ends.
func (c *clusterClient) startRerouter(ctx context.Context, id protocol.MapID) *reroute.Client {
	rerouter := reroute.New(reroute.Options{
		Route:          func() (reroute.Route, <-chan struct{}) { return c.routes.get(id) },
		Map:            id,
		RequestTimeout: c.options.RequestTimeout,
		Stopped:        ErrClosed,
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
	c.running.Go(func() { _ = rerouter.Run(ctx) }) // Run ends only with ctx.
	return rerouter
}
