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
	dialTimeout   = time.Second // bounds the making of a connection to a monitor
	answerTimeout = time.Second // how long a monitor may take to find a map, until the next one is asked
)

// connection is what the clients of a cluster's maps have in common.
type connection struct {
	options Options
	login   *secure.Login
	pool    rpc.Pool // of the clients of all maps
	views   *views
	waited  waited
	http    *http.Client // to monitors

	ctx     context.Context // ends with Close
	cancel  context.CancelFunc
	running sync.WaitGroup

	mu      sync.Mutex // guards clients
	clients map[protocol.MapID]*Client
}

func open(o Options, login *secure.Login) *Client {
	c := &connection{options: o, login: login, views: newViews(o.Monitors, o.Log), waited: waited{news: wake.NewBell()}, clients: map[protocol.MapID]*Client{}}
	c.http = &http.Client{Transport: access.UserTransport(&http.Transport{
		DialContext: func(ctx context.Context, network, address string) (net.Conn, error) {
			ctx, cancel := context.WithTimeout(ctx, dialTimeout)
			defer cancel()
			return login.Dial(ctx, network, address)
		},
		DisableCompression: true, IdleConnTimeout: time.Minute,
	}, login.Authorization)}
	c.ctx, c.cancel = context.WithCancel(context.Background())
	first := c.client(protocol.DefaultMap)
	c.running.Go(func() {
		c.views.follow(c.ctx, c.http, func() bool {
			return first.failover.Open() || c.views.refusal(protocol.DefaultMap) != nil // this user may not see that map
		})
	})
	c.running.Go(func() { c.report(c.ctx) })
	c.running.Go(func() { login.Run(c.ctx) })
	return first
}

// client returns the client of a map.
func (c *connection) client(id protocol.MapID) *Client {
	c.mu.Lock()
	defer c.mu.Unlock()
	if m := c.clients[id]; m != nil {
		return m
	}
	m := &Client{connection: c, id: id, failover: c.reach(c.ctx, id)}
	m.requests = c.observed(id, m.failover)
	c.clients[id] = m
	return m
}

// reach follows the primary of a map until ctx ends.
func (c *connection) reach(ctx context.Context, id protocol.MapID) *reroute.Client {
	m := reroute.New(reroute.Options{
		View: func() (reroute.View, <-chan struct{}) { return c.views.of(id) },
		Map:  id, Hold: c.options.Hold, Stopped: ErrClosed, Log: c.options.Log,
		Connect: func(address string, forward bool) reroute.Node {
			return rpc.NewClient(rpc.ClientOptions{Dial: c.login.Dial, Authorization: c.login.Authorization, Address: address, Map: id, Forward: forward, Pool: &c.pool})
		},
	})
	c.running.Go(func() { _ = m.Run(ctx) }) // it ends with the context, without an error
	return m
}
