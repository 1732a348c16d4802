// Package routing sends requests to a map's primary and retries them when the primary fails. Monitors, nodes and the
// Go library all use it, so clients see a failover as a pause rather than an error. It does not choose the primary:
// monitor/failover does, and a [Route] carries the result.
//
// A [Client] is a [kv.Service] for one map, and [Maps] manages one client per map. While no primary is known to be
// serving, a client buffers its requests. The request timeout covers all attempts of a request. Every write carries an
// ID, which makes retries idempotent.
//
// Start with retry.go, which decides when to retry and when a write's outcome is unknown. The other files are:
//
//   - resolver.go finds the route to the primary, and forwarder.go offers it to other processes.
//   - backlog.go queues requests that are over quota.
//   - full_disk.go lets writes wait for the failover that a full disk causes.
//   - withdrawal.go withdraws a request whose client has left.
//   - ids.go allocates write IDs.
//   - lease.go and deadline.go keep late responses from reporting an expired lock.
//   - spread.go balances reads across standbys, and replicas.go reads from a replica the caller chooses.
//   - partner.go sends reads that allow a read lease to the standby on this machine.
//   - waits.go detects stalled requests, whose route may be stale.
//   - watch.go resumes watches on another replica.
//
// The package may import other transport packages, pkg/kv, pkg/sys, pkg/protocol and pkg/problem.
package routing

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

// DefaultRequestTimeout is the request timeout used when none is configured.
const DefaultRequestTimeout = 10 * time.Second

// maxBuffered is the maximum number of requests per map waiting for a primary. Further requests are rejected as
// overloaded. The limit does not apply when a ledger charges each request to its caller, since it would let one caller
// fill the queue for everyone.
const maxBuffered = 10_000

// Node is a connection to a replica, or to a process that forwards requests to the primary. [rpc.Client] implements it.
// Implementations must be safe for concurrent use. If a Close method exists, it must abort all requests and wait for
// them.
type Node interface {
	kv.Service
	// CheckServing returns nil if this node can currently accept requests for the primary.
	CheckServing(ctx context.Context) error
}

// LocalReplica is the in-process replica. It is called directly and never closed. It must enforce its own timeouts,
// because the context of a request's first attempt does not carry the request deadline.
type LocalReplica interface {
	kv.Service
	// CheckServing returns nil if the replica is the serving primary.
	CheckServing(ctx context.Context) error
}

// localNode marks a Node as the in-process replica, and hides any Close method it has.
type localNode struct{ LocalReplica }

// Options configures a [Client]. Route and Dial are required.
type Options struct {
	// Route returns the map's current topology and a channel that is closed when it becomes stale. It may be called at
	// any time and must not block.
	Route func() (Route, <-chan struct{})
	Dial  func(ctx context.Context, network, address string) (net.Conn, error)
	Map   protocol.MapID
	// RequestTimeout limits the time from a request's arrival to its response. 0 means DefaultRequestTimeout.
	RequestTimeout time.Duration
	// Local is the in-process replica, or nil if there is none.
	Local LocalReplica
	// LocalAddress is the address of this process, or empty if it accepts no requests.
	LocalAddress string
	// Ledger is charged for responses from other processes. Nil means no limit.
	Ledger *quota.Ledger
	// Pool holds the connections shared by all clients in this process. If nil, connections are not shared.
	Pool *rpc.Pool
	// Connect returns a connection to a process without blocking. forward permits that process to forward requests to
	// the primary. If Connect is nil, an [rpc.Client] is used.
	Connect func(address string, forward bool) Node
	// OnRecovery, if set, is called on the first response after each period without a primary. It must not block.
	OnRecovery func(Recovery)
	// OnFallback, if set, is called with the name of a standby that failed to serve a read, which then fell back to the
	// primary.
	OnFallback func(standby string)
	// Waits, if set, tracks how long requests wait for the primary.
	Waits *WaitTracker
	// StoppedErr is the error for requests that would have to wait for a primary after Drain, or after Run returns. Nil
	// means "this process is stopping".
	StoppedErr error
	// Log records when a detour starts or stops.
	Log zerolog.Logger
}

// Recovery describes the end of a period without a serving primary.
type Recovery struct {
	Target        Target    // the primary now serving
	FirstResponse time.Time // time of the primary's first response
	Buffered      int       // requests buffered when the route opened
}

// Client is a [kv.Service] for one map. [Client.Run] must be running. It is safe for concurrent use.
type Client struct {
	// Replicas reads from a replica chosen by the caller.
	Replicas *Replicas

	options        Options
	timeout        atomic.Int64 // a time.Duration
	ids            *idSource
	latestRevision atomic.Uint64 // highest revision seen in a response
	topology       atomic.Pointer[Route]
	spreader       spreader
	partner        atomic.Pointer[partner] // nil unless the route has a LocalPartner
	backlog        backlog
	fullDisk       retryWindow
	disconnects    sync.WaitGroup // goroutines that are closing nodes
	// probesInFlight counts resolver probes. All clients of a [Maps] share one counter.
	probesInFlight *atomic.Int64

	// route is the current route, or nil ("closed") while no primary is known to be serving. Requests read it without
	// locking. It is written only with mu held, so a request cannot join the queue just after the route opens.
	route     atomic.Pointer[route]
	routeLost wake.Notifier // wakes the resolver when a request fails on a route
	// probeFailure is why the last probe did not reach the primary, or nil if it did.
	probeFailure atomic.Pointer[ProbeFailure]
	lastOutage   atomic.Pointer[time.Time] // see [WantedFunc]; never nil
	lastServed   atomic.Pointer[time.Time] // when a withdrawable request last succeeded; never nil

	mu       sync.Mutex // guards the fields below
	buffered list.List  // of chan struct{}, one per request waiting for a route, in FIFO order
	closed   bool       // there is no route
	hadRoute bool       // a route has been open
	drainErr error      // if set, requests fail with it instead of waiting for a route
}

// route leads to a primary that has responded to a probe.
type route struct {
	target Target
	node   *candidate
	detour bool // node is a process that forwards requests to the target
	// recovery is reported on the first response over this route, and is nil afterwards.
	recovery atomic.Pointer[Recovery]
}

// New returns a Client. It has no route until Run finds one.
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
	if o.OnRecovery == nil {
		c.options.OnRecovery = func(Recovery) {}
	}
	if o.OnFallback == nil {
		c.options.OnFallback = func(string) {}
	}
	if o.StoppedErr == nil {
		c.options.StoppedErr = errors.New("this process is stopping")
	}
	c.SetRequestTimeout(o.RequestTimeout)
	c.lastOutage.Store(new(time.Time))
	c.lastServed.Store(new(time.Time))
	c.closed = true
	c.refreshTopology()
	return c
}

// Route returns the client's view of the map's topology. The caller must not modify it.
func (c *Client) Route() *Route { return c.topology.Load() }

// refreshTopology caches and returns the latest topology, with a channel that is closed when it changes.
func (c *Client) refreshTopology() (*Route, <-chan struct{}) {
	topology, changed := c.options.Route()
	c.topology.Store(&topology)
	return &topology, changed
}

// RequestTimeout returns the current request timeout.
func (c *Client) RequestTimeout() time.Duration { return time.Duration(c.timeout.Load()) }

// SetRequestTimeout sets the timeout for subsequent requests. 0 means DefaultRequestTimeout.
func (c *Client) SetRequestTimeout(d time.Duration) {
	if d <= 0 {
		d = DefaultRequestTimeout
	}
	c.timeout.Store(int64(d))
}

// SetSpread controls read balancing. If on is true, each subsequent read goes to a random in-sync replica and falls
// back to the primary. Otherwise reads never go to a remote standby.
func (c *Client) SetSpread(on bool) { c.spreader.enabled.Store(on) }

// HasRoute reports whether a primary is known to be serving.
func (c *Client) HasRoute() bool { return c.route.Load() != nil }

// ProbeFailure describes a probe that did not reach the primary.
type ProbeFailure struct {
	Target  Target
	Address string // the target's address, or that of a detour
	Err     error
}

// ProbeFailure returns why the primary cannot be reached, or nil if it responds or is unknown.
func (c *Client) ProbeFailure() *ProbeFailure { return c.probeFailure.Load() }

// Buffered returns the number of requests waiting for a primary.
func (c *Client) Buffered() int {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.buffered.Len()
}

// LatestRevision returns the highest revision this client has seen in a response.
func (c *Client) LatestRevision() kv.Revision { return kv.Revision(c.latestRevision.Load()) }

// observeRevision advances latestRevision to at least revision.
func (c *Client) observeRevision(revision kv.Revision) {
	for {
		latest := c.latestRevision.Load()
		if uint64(revision) <= latest || c.latestRevision.CompareAndSwap(latest, uint64(revision)) {
			return
		}
	}
}

// Drain fails all requests that are waiting for a primary, or would have to in the future. In-flight attempts continue.
func (c *Client) Drain() { c.drain(c.options.StoppedErr) }

// drain is like Drain with an explicit reason. The first reason wins.
func (c *Client) drain(reason error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.drainErr == nil {
		c.drainErr = reason
	}
	c.wakeBufferedLocked()
}

// awaitRoute sleeps for delay, then blocks until a route is available.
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

// waitInQueue buffers a request until the queue is woken. It returns an error if the request must not wait or ctx is
// done. After a nil return, the caller must recheck the route.
func (c *Client) waitInQueue(ctx context.Context) error {
	wakeC := make(chan struct{})
	c.mu.Lock()
	// Read the topology with mu held. The resolver stores it before waking the queue, so this request either sees a
	// rejection here or is queued by the time of the wakeup.
	topology := c.Route()
	switch {
	case c.route.Load() != nil:
		c.mu.Unlock()
		return nil
	case c.drainErr != nil:
		defer c.mu.Unlock()
		return c.drainErr
	case topology.RejectReason != "":
		c.mu.Unlock()
		return topology.rejection()
	case c.options.Ledger == nil && c.buffered.Len() >= maxBuffered:
		c.mu.Unlock()
		return problem.RetryLater(problem.Overloaded, "%d requests are already waiting for a primary", maxBuffered)
	}
	element := c.buffered.PushBack(wakeC)
	c.mu.Unlock()

	select {
	case <-wakeC:
		return nil
	case <-ctx.Done():
		c.mu.Lock()
		select {
		case <-wakeC: // The queue was already cleared. Removing the element would corrupt the list.
		default:
			c.buffered.Remove(element)
		}
		c.mu.Unlock()
		return ctx.Err()
	}
}

// wakeBuffered empties the queue and wakes its requests in FIFO order. Each then decides whether to proceed, fail or
// keep waiting.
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

// openRoute installs rt and wakes the buffered requests. Only the resolver calls it.
func (c *Client) openRoute(rt *route) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.closed {
		// Store this before publishing the route, because the first response reports it.
		rt.recovery.Store(&Recovery{Target: rt.target, Buffered: c.buffered.Len()})
	}
	if c.closed && c.hadRoute {
		c.lastOutage.Store(new(time.Now()))
	}

	c.hadRoute = true
	c.route.Store(rt)
	c.wakeBufferedLocked()
	c.closed = false
}

// closeRoute closes rt only if it is still current, so that a late failure on an old route cannot close a new one. rt
// may be nil.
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

// suspectRoute closes a route after a request fails on it. The resolver opens a new one once a probe succeeds.
func (c *Client) suspectRoute(rt *route) {
	c.closeRoute(rt)
	c.routeLost.Notify()
}

// connect returns a connection to the replica at address, which may be the in-process one.
func (c *Client) connect(address string) Node {
	if c.options.Local != nil && address == c.options.LocalAddress {
		return localNode{c.options.Local}
	}
	return c.options.Connect(address, false)
}

// disconnect closes n in the background, failing its in-flight attempts.
func (c *Client) disconnect(n Node) {
	if closer, ok := n.(interface{ Close() }); ok {
		c.disconnects.Go(closer.Close)
	}
}
