// Package reroute is a [kv.Service] that finds the primary. Monitors, nodes and the client
// library all use it, so that clients of each of them see a pause and no error when a
// primary dies. It does not choose the primary: pkg/protocol/failover does.
//
// It holds a request while there is no primary, sends it again when a connection breaks or
// the primary is replaced, and ends it after the hold at the latest. Every write gets an
// id, so that it is carried out once however often it is sent.
//
// The rule about writes: once an attempt may have reached a replica and its answer is lost,
// only an answer that the map remembers ends the request. Any other one is tried again. At
// the end of the hold the caller is told that the outcome is unknown, with the key to ask
// again.
//
// A [View] names the primary. One resolver asks that node whether it serves, for all requests:
// ten thousand held requests do not each try a dead node. They are let go in the order in which
// they came.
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

// Limits of what waits.
const (
	// DefaultHold is how long a request is held unless the settings say otherwise.
	DefaultHold = 10 * time.Second
	maxHeld     = 10_000 // requests that wait for a primary
)

// Node is one replica, or a process that passes requests on to the primary. [rpc.Client]
// is one. A method Close, if there is one, ends all requests, and returns when nothing is left of them.
type Node interface {
	kv.Service
	// Serves returns an error unless requests to the primary can be sent here.
	Serves(ctx context.Context) error
}

// Own is the replica of this very process.
type Own interface {
	kv.Service
	Serves(ctx context.Context) error
}

// Reopening tells how a time without a serving primary ended.
type Reopening struct {
	Target Target
	Closed time.Time // when the first request found no primary, or lost it
	Opened time.Time // when the primary said that it serves
	First  time.Time // when it had answered the first request
	Held   int       // requests that waited at the end
}

// Options are what [New] needs. View and Dial are required.
type Options struct {
	// View returns what is known of the map now, and a channel that is closed as soon as there is more to
	// know. It may be called at any time, and must not block.
	View func() (View, <-chan struct{})
	Dial func(ctx context.Context, network, address string) (net.Conn, error)
	Map  protocol.MapID
	// Hold bounds a request, from its arrival to its answer; 0 is DefaultHold.
	Hold time.Duration
	// Own is the replica of this process; nil: it has none.
	Own        Own
	OwnAddress string        // of this process; empty: it accepts no requests
	Budget     *quota.Budget // bounds what long answers take; nil: nothing does
	Pool       *rpc.Pool     // of all clients of this process; nil: this one has connections of its own
	// Connect makes the connection to a process; nil is an [rpc.Client].
	Connect func(address string, forward bool) Node
	// Reopened is called after every time without a primary. It must not block.
	// It may be nil.
	Reopened func(Reopening)
	// Resent is called with the name of each standby that did not answer a read, which then went to the primary. It may be nil.
	Resent func(standby string)
	// Stopped is the reason for requests that need a primary once Run has returned; nil: this
	// process is stopping.
	Stopped error
	Log     zerolog.Logger // of detours
}

// Client is a [kv.Service] for one map. Run must be running. Its methods may be called at the
// same time.
type Client struct {
	Replicas *Replicas

	options Options
	hold    atomic.Int64
	ids     *source
	newest  atomic.Uint64 // revision that was answered here
	view    atomic.Pointer[View]
	spread  spread
	closing sync.WaitGroup // connections that were left
	// searching counts the probes under way. The clients of a [Maps] share it.
	searching *atomic.Int64

	// route is where requests go now; nil while no primary is known to serve.
	route  atomic.Pointer[route]
	doubts wake.Bell // a request has lost the route

	mu      sync.Mutex // guards the fields below
	waiting waiters
	closed  time.Time // since when there is no route; zero: there is one
	stopped error     // why no request waits any more; nil: they do
}

// route leads to a primary that said that it serves.
type route struct {
	target Target
	node   *candidate
	detour bool // it goes through another process
	// reopening is reported with the first answer; nil once it has been.
	reopening atomic.Pointer[Reopening]
}

// candidate is a node that the resolver asks whether it serves. Requests are sent to it if it does.
type candidate struct {
	Node
	own bool // it is the replica of this process
}

func newCandidate(n Node) *candidate {
	_, isOwn := n.(own)
	return &candidate{Node: n, own: isOwn}
}

// New makes a client.
func New(o Options) *Client {
	c := &Client{options: o, ids: newSource(), doubts: wake.NewBell(), searching: new(atomic.Int64)}
	c.Replicas = &Replicas{client: c, nodes: map[string]Node{}}
	c.spread.client = c
	if o.Connect == nil {
		c.options.Connect = func(address string, forward bool) Node {
			return rpc.NewClient(rpc.ClientOptions{Dial: o.Dial, Address: address, Map: o.Map, Forward: forward, Budget: o.Budget, Pool: o.Pool})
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
	c.SetHold(o.Hold)
	c.closed = time.Now()
	c.look()
	return c
}

// look takes the newest view, and returns it with a channel that is closed when there is a newer one.
func (c *Client) look() (*View, <-chan struct{}) {
	view, changed := c.options.View()
	c.view.Store(&view)
	return &view, changed
}

// View returns what this client knows of its map.
func (c *Client) View() *View { return c.view.Load() }

// SetHold changes how long a request that comes from now on is held; 0 is DefaultHold.
func (c *Client) SetHold(d time.Duration) {
	if d <= 0 {
		d = DefaultHold
	}
	c.hold.Store(int64(d))
}

// SetSpread says who answers the reads that come from now on: every replica in sync, chosen at random,
// or the primary alone. The primary also answers what a standby does not.
func (c *Client) SetSpread(on bool) { c.spread.on.Store(on) }

// Hold returns how long a request is held.
func (c *Client) Hold() time.Duration { return time.Duration(c.hold.Load()) }

// Open tells whether a primary is known to serve.
func (c *Client) Open() bool { return c.route.Load() != nil }

// Held returns how many requests wait for a primary.
func (c *Client) Held() int {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.waiting.len()
}

// Newest returns the highest revision that was answered here.
func (c *Client) Newest() kv.Revision { return kv.Revision(c.newest.Load()) }

// saw notes the header of an answer.
func (c *Client) saw(h *kv.Header) {
	for {
		have := c.newest.Load()
		if uint64(h.Revision) <= have || c.newest.CompareAndSwap(have, uint64(h.Revision)) {
			return
		}
	}
}

// connect returns the connection to a replica.
func (c *Client) connect(address string) Node {
	if c.options.Own != nil && address == c.options.OwnAddress {
		return own{c.options.Own}
	}
	return c.options.Connect(address, false)
}

// own is the replica of this process as a [Node]. It ends with the process.
type own struct{ Own }

// disconnect ends the connection to a node, and the requests on it, without waiting for them.
func (c *Client) disconnect(n Node) {
	if n, ok := n.(interface{ Close() }); ok {
		c.closing.Go(n.Close)
	}
}

// waiters are the requests that wait for a primary, in the order in which they came.
type waiters struct {
	queue list.List // of chan struct{}
}

func (w *waiters) len() int { return w.queue.Len() }

// release lets all go, the first first.
func (w *waiters) release() {
	for e := w.queue.Front(); e != nil; e = e.Next() {
		close(e.Value.(chan struct{}))
	}
	w.queue.Init()
}

// await returns the route after the pause, as soon as there is one.
func (c *Client) await(ctx context.Context, pause time.Duration) (*route, error) {
	if err := wake.Sleep(ctx, pause); err != nil {
		return nil, err
	}
	for {
		if r := c.route.Load(); r != nil {
			return r, nil
		}
		if err := c.join(ctx); err != nil {
			return nil, err
		}
	}
}

// join waits in the queue until the next opening.
func (c *Client) join(ctx context.Context) error {
	turn := make(chan struct{})
	c.mu.Lock()
	refused := c.View().Refused // with mu held: whoever waits is released after a newer view is there
	switch {
	case c.route.Load() != nil:
		c.mu.Unlock()
		return nil
	case c.stopped != nil:
		defer c.mu.Unlock()
		return c.stopped
	case refused != "":
		c.mu.Unlock()
		return errors.New(refused)
	case c.waiting.len() >= maxHeld:
		c.mu.Unlock()
		return problem.RetryLater(problem.Overloaded, "%d requests wait for a primary", maxHeld)
	}
	place := c.waiting.queue.PushBack(turn)
	c.mu.Unlock()
	select {
	case <-turn:
		return nil
	case <-ctx.Done():
		c.mu.Lock()
		select {
		case <-turn: // released meanwhile: the place is gone
		default:
			c.waiting.queue.Remove(place)
		}
		c.mu.Unlock()
		return ctx.Err()
	}
}

// release ends the wait of all requests for a primary. Those that may wait do so again.
func (c *Client) release() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.waiting.release()
}

// shut closes a route, if it is still the one in use.
func (c *Client) shut(r *route) {
	if r == nil {
		return
	}
	c.mu.Lock()
	if c.route.CompareAndSwap(r, nil) {
		c.closed = time.Now()
	}
	c.mu.Unlock()
}

// doubt closes a route that a request has lost: the resolver looks whether it still leads
// to a primary.
func (c *Client) doubt(r *route) {
	c.shut(r)
	c.doubts.Ring()
}

// Drain ends the wait of all requests for a primary, and lets none wait from now on. What
// is under way goes on.
func (c *Client) Drain() { c.drain(c.options.Stopped) }

// drain is Drain with the reason that requests are told. The first reason stays.
func (c *Client) drain(why error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.stopped == nil {
		c.stopped = why
	}
	c.waiting.release()
}
