// Package reroute sends requests to the primary of a map, and sends them again when the primary fails. Monitors, nodes
// and the Go library all use it, so their clients see a pause during a failover instead of an error. It does not choose
// the primary: pkg/protocol/failover does, and a [Route] names the result.
//
// A [Client] is a [kv.Service] for one map, and [Maps] has a client for each map. While no primary is known to serve, a
// client holds its requests in a queue. The hold is the longest time that a request may take, with all its attempts.
// Every write gets an id, so it is applied once however often it is sent.
//
// Read request.go first: it says when a request is sent again, and when the outcome of a write is unknown. The other
// files have one subject each:
//
//   - resolver.go finds the route to the primary, and forwarder.go lets other processes use it.
//   - backlog.go lets the requests of a full account take turns.
//   - ids.go makes the ids of writes.
//   - lease.go keeps late answers about leases from reaching the caller.
//   - spread.go spreads reads over the standbys, and replicas.go reads from a replica that the caller names.
//   - watch.go resumes watches at another replica.
package reroute

import (
	"container/list"
	"context"
	"errors"
	"net"
	"sync"
	"sync/atomic"
	"time"

	"github.com/rs/zerolog"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/quota"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/rpc"
)

// DefaultRequestTimeout is how long a request may take, unless the settings say otherwise.
const DefaultRequestTimeout = 10 * time.Second

// maxBuffered is how many requests of a map may wait for a primary. Further ones are refused as overloaded. It does not
// apply with a ledger, where each request is charged to its caller: one caller could fill the queue for all.
const maxBuffered = 10_000

// Node is a connection to a replica, or to a process that forwards requests to the primary. [rpc.Client] implements it.
// Its methods are called concurrently. If it has a method Close, that must end all its requests and wait for them.
type Node interface {
	kv.Service
	// Serves returns nil if requests for the primary can be sent to this node now.
	Serves(ctx context.Context) error
}

// LocalReplica is the replica in this process. It is called directly, and is never closed. It must bound its waits
// itself: the context of a request's first attempt does not have the deadline of the hold.
type LocalReplica interface {
	kv.Service
	// Serves returns nil if the replica is the primary, and serves.
	Serves(ctx context.Context) error
}

// localNode marks the replica in this process among the nodes. It also hides a method Close that the replica may have.
type localNode struct{ LocalReplica }

// Options configure a [Client]. View and Dial are required.
type Options struct {
	// Route returns what is known about the map now, and a channel that is closed when that is out of date. It may be
	// called at any time, and must not block.
	Route func() (Route, <-chan struct{})
	Dial  func(ctx context.Context, network, address string) (net.Conn, error)
	Map   protocol.MapID
	// RequestTimeout bounds a request from its arrival to its answer. 0 means DefaultRequestTimeout.
	RequestTimeout time.Duration
	// Local is the replica in this process, or nil if there is none.
	Local LocalReplica
	// LocalAddress is the address of this process, or empty if it accepts no requests.
	LocalAddress string
	// Ledger is charged for the answers of other processes. nil means no bound.
	Ledger *quota.Ledger
	// Pool has the connections that all clients of this process share. If it is nil, the client shares none.
	Pool *rpc.Pool
	// Connect returns a connection to a process, without blocking. forward says whether that process may forward
	// requests to the primary. If Connect is nil, the connection is an [rpc.Client].
	Connect func(address string, forward bool) Node
	// Reopened is called with the first answer after each time without a primary. It must not block. It may be nil.
	Reopened func(Reopening)
	// Resent is called with the name of a standby that did not answer a read, which then went to the primary. It may be
	// nil.
	Resent func(standby string)
	// Stopped is the reason given to requests that would have to wait for a primary after Drain, or after Run has
	// returned. nil means "this process is stopping".
	Stopped error
	// Log gets a line when a detour begins or ends.
	Log zerolog.Logger
}

// Reopening describes a time without a serving primary, after it has ended.
type Reopening struct {
	Target Target    // the primary that serves now
	First  time.Time // when the primary answered the first request
	Held   int       // how many requests were waiting when the route was opened
}

// Client is a [kv.Service] for one map. [Client.Run] must be running. The methods may be called concurrently.
type Client struct {
	// Replicas reads from a replica that the caller names.
	Replicas *Replicas

	options        Options
	timeout        atomic.Int64 // a time.Duration
	ids            *idSource
	latestRevision atomic.Uint64 // the highest revision in any answer
	topology       atomic.Pointer[Route]
	spreader       spreader
	backlog        backlog
	disconnects    sync.WaitGroup // the goroutines that close nodes
	// probesInFlight counts the probes of the resolver. The clients of a [Maps] share one counter.
	probesInFlight *atomic.Int64

	// route is where requests go now. It is nil, or closed, while no primary is known to serve. Requests read it
	// without a lock. It is written only with mu held, so a request cannot join the queue just after it was opened.
	route     atomic.Pointer[route]
	routeLost wake.Notifier // wakes the resolver when a request has failed on a route

	mu       sync.Mutex // guards the fields below
	buffered list.List  // of chan struct{}, one for each request that waits for a route, in the order of arrival
	closed   bool       // there is no route
	drainErr error      // if set, requests fail with it instead of waiting for a route
}

// route leads to a primary that has answered a probe.
type route struct {
	target Target
	node   *candidate
	detour bool // node is another process, which forwards requests to the target
	// reopening is reported with the first answer on this route, and is nil afterwards.
	reopening atomic.Pointer[Reopening]
}

// New returns a client. It has no route until Run has found one.
func New(o Options) *Client {
	c := &Client{options: o, ids: newIDSource(), routeLost: wake.NewNotifier(), probesInFlight: new(atomic.Int64)}
	c.Replicas = &Replicas{client: c, nodes: map[string]Node{}}
	c.spreader.client = c
	if o.Connect == nil {
		c.options.Connect = func(address string, forward bool) Node {
			return rpc.NewClient(rpc.ClientOptions{
				Dial: o.Dial, Address: address, Map: o.Map, Forward: forward, Ledger: o.Ledger, Pool: o.Pool,
			})
		}
	}
	if o.Reopened == nil {
		c.options.Reopened = func(Reopening) {}
	}
	if o.Resent == nil {
		c.options.Resent = func(string) {}
	}
	if o.Stopped == nil {
		c.options.Stopped = errors.New("this process is stopping")
	}
	c.SetRequestTimeout(o.RequestTimeout)
	c.closed = true
	c.refreshTopology()
	return c
}

// Route returns what this client knows about its map. The result must not be modified.
func (c *Client) Route() *Route { return c.topology.Load() }

// refreshTopology stores and returns the newest view. The channel is closed when there is a newer one.
func (c *Client) refreshTopology() (*Route, <-chan struct{}) {
	view, changed := c.options.Route()
	c.topology.Store(&view)
	return &view, changed
}

// RequestTimeout returns how long a request may take.
func (c *Client) RequestTimeout() time.Duration { return time.Duration(c.timeout.Load()) }

// SetRequestTimeout changes the hold for later requests. 0 means DefaultRequestTimeout.
func (c *Client) SetRequestTimeout(d time.Duration) {
	if d <= 0 {
		d = DefaultRequestTimeout
	}
	c.timeout.Store(int64(d))
}

// SetSpread chooses where later reads go. If on is true, each goes to a random replica in sync, and the primary answers
// those that a standby does not. Otherwise no read goes to the standby of another process.
func (c *Client) SetSpread(on bool) { c.spreader.enabled.Store(on) }

// HasRoute reports whether a primary is known to serve.
func (c *Client) HasRoute() bool { return c.route.Load() != nil }

// Buffered returns how many requests wait for a primary.
func (c *Client) Buffered() int {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.buffered.Len()
}

// LatestRevision returns the highest revision that this client has seen in an answer.
func (c *Client) LatestRevision() kv.Revision { return kv.Revision(c.latestRevision.Load()) }

// noteRevision raises latestRevision to the revision of an answer.
func (c *Client) noteRevision(revision kv.Revision) {
	for {
		latest := c.latestRevision.Load()
		if uint64(revision) <= latest || c.latestRevision.CompareAndSwap(latest, uint64(revision)) {
			return
		}
	}
}

// Drain fails the requests that wait for a primary, and all that would have to wait later. Attempts in flight go on.
func (c *Client) Drain() { c.drain(c.options.Stopped) }

// drain is Drain with the reason for the requests. Only the first reason is kept.
func (c *Client) drain(reason error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.drainErr == nil {
		c.drainErr = reason
	}
	c.wakeBufferedLocked()
}

// awaitRoute sleeps for delay, and then returns the route as soon as there is one.
func (c *Client) awaitRoute(ctx context.Context, delay time.Duration) (*route, error) {
	if err := wake.Sleep(ctx, delay); err != nil {
		return nil, err
	}
	for {
		if rt := c.route.Load(); rt != nil {
			return rt, nil
		}
		if err := c.waitInQueue(ctx); err != nil {
			return nil, err
		}
	}
}

// waitInQueue holds a request until the queue is woken. It returns an error if the request must not wait, or if ctx
// ends. After nil the caller must check the route again.
func (c *Client) waitInQueue(ctx context.Context) error {
	woken := make(chan struct{})
	c.mu.Lock()
	// The view is read with mu held. The resolver stores a view before it wakes the queue, so this request either sees
	// a refusal here, or is in the queue when the resolver wakes it.
	view := c.Route()
	switch {
	case c.route.Load() != nil:
		c.mu.Unlock()
		return nil
	case c.drainErr != nil:
		defer c.mu.Unlock()
		return c.drainErr
	case view.Refused != "":
		c.mu.Unlock()
		return view.rejection()
	case c.options.Ledger == nil && c.buffered.Len() >= maxBuffered:
		c.mu.Unlock()
		return problem.RetryLater(problem.Overloaded, "%d requests are already waiting for a primary", maxBuffered)
	}
	element := c.buffered.PushBack(woken)
	c.mu.Unlock()

	select {
	case <-woken:
		return nil
	case <-ctx.Done():
		c.mu.Lock()
		select {
		case <-woken: // The queue was emptied meanwhile. Removing the element now would corrupt the list.
		default:
			c.buffered.Remove(element)
		}
		c.mu.Unlock()
		return ctx.Err()
	}
}

// wakeBuffered empties the queue, and wakes its requests in the order of their arrival. Each checks again whether it has a
// route, must fail, or goes on waiting.
func (c *Client) wakeBuffered() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.wakeBufferedLocked()
}

func (c *Client) wakeBufferedLocked() {
	for e := c.buffered.Front(); e != nil; e = e.Next() {
		close(e.Value.(chan struct{}))
	}
	c.buffered.Init()
}

// openRoute makes rt the route, and wakes the requests that wait for one. Only the resolver calls it.
func (c *Client) openRoute(rt *route) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.closed {
		// This is stored before requests can see the route, because the first answer reports it.
		rt.reopening.Store(&Reopening{Target: rt.target, Held: c.buffered.Len()})
	}
	c.route.Store(rt)
	c.wakeBufferedLocked()
	c.closed = false
}

// closeRoute closes rt if it is still the route. So a late failure on an old route does not close a new one. rt may be
// nil.
func (c *Client) closeRoute(rt *route) {
	if rt == nil {
		return
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.route.CompareAndSwap(rt, nil) {
		c.closed = true
	}
}

// suspectRoute closes a route on which a request has failed. The resolver opens a new one when a probe succeeds.
func (c *Client) suspectRoute(rt *route) {
	c.closeRoute(rt)
	c.routeLost.Notify()
}

// connect returns a connection to the replica at address, which may be the one in this process.
func (c *Client) connect(address string) Node {
	if c.options.Local != nil && address == c.options.LocalAddress {
		return localNode{c.options.Local}
	}
	return c.options.Connect(address, false)
}

// disconnect closes a node in the background, which fails the attempts in flight on it.
func (c *Client) disconnect(n Node) {
	if closer, ok := n.(interface{ Close() }); ok {
		c.disconnects.Go(closer.Close)
	}
}
