package routing

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/httpx"
	"understudy.example/pkg/transport/rpc"
)

// probeDelaysMS is the probe backoff schedule in milliseconds; the last value repeats. The first delays are short
// because a new primary starts serving a few milliseconds after it appears in the topology.
var probeDelaysMS = []time.Duration{0, 1, 2, 2, 3, 5, 5, 10, 20, 40, 50}

const (
	// probeDelayPerMap is the minimum delay of a repeated probe, per other map that this process is probing. It caps
	// the total at 2,000 repeated probes per second, leaving CPU for the failovers themselves.
	probeDelayPerMap = 500 * time.Microsecond
	// probeTimeout limits one probe, including any dial.
	probeTimeout = 500 * time.Millisecond
	// detourDelay is how long the primary must be unreachable before detours are tried. A failed primary is replaced
	// sooner than this.
	detourDelay = 500 * time.Millisecond
	// directProbeInterval is how often the primary is probed directly while a detour is in use.
	directProbeInterval = 3 * time.Second
)

// resolver finds the route to the primary on behalf of all of a client's requests.
//
// The topology only identifies the primary, called the target here. The target may not be serving yet, may have died,
// or may be unreachable from this process. If each buffered request discovered that on its own, ten thousand of them
// would hammer a dead node. Requests therefore wait in the client's queue while the resolver probes the target, with at
// most one probe in flight, and opens the route once a probe succeeds.
//
// Only the resolver opens a route, and only to its current target. A request closes the route when it fails on it. The
// resolver closes it when the target changes, and also closes the old connections so that their attempts are retried on
// the new primary instead of timing out. An open direct route is not probed.
//
// This process may be partitioned from a primary that the monitors can still reach, in which case no failover occurs.
// After detourDelay, every second probe therefore asks another process whether it can reach the primary. If so,
// requests detour through that process (see [Client.Forwarder]) until a direct probe succeeds.
//
// The resolver's fields are owned by the [Client.Run] goroutine and need no lock. Probes run on a separate goroutine,
// so that a hung node does not delay the reaction to a topology change.
type resolver struct {
	client *Client
	target Target
	direct *candidate // the target itself; nil if there is no primary
	detour *candidate // the last process tried as a detour, or nil

	unreachableSince time.Time // when direct probes stopped getting responses; zero if the last got one
	detoursTried     int       // selects the next process to try
	detourAddress    string    // of the last process tried

	probing     bool               // a probe is in flight or its result is unread
	lastProbed  *candidate         // node of the most recent probe
	probeCount  int                // index into probeDelaysMS; reset when the topology or route changes
	cancelProbe context.CancelFunc // cancels the probe in flight
	skipDelay   wake.Notifier      // cuts short the pending probe's delay
	results     chan probeResult   // has capacity 1, so a probe never blocks
}

// candidate is a node being probed, which becomes the route's node if it is serving. Candidates are compared by pointer
// to detect probe results for an earlier target.
type candidate struct {
	Node
	isLocal bool // the in-process replica
}

func newCandidate(n Node) *candidate {
	_, isLocal := n.(localNode)
	return &candidate{Node: n, isLocal: isLocal}
}

type probeResult struct {
	node  *candidate
	start time.Time // after the delay
	err   error
}

// Run maintains the route to the primary until ctx is done, then fails buffered requests and closes all connections. It
// always returns nil.
func (c *Client) Run(ctx context.Context) error {
	r := &resolver{client: c, results: make(chan probeResult, 1), skipDelay: wake.NewNotifier(), cancelProbe: func() {}}
	defer r.stop()
	r.run(ctx)
	return nil
}

func (r *resolver) run(ctx context.Context) {
	directTimer := time.NewTimer(directProbeInterval)
	defer directTimer.Stop()

	var lastTopologyChanged <-chan struct{}
	for {
		topology, topologyChanged := r.client.refreshTopology()

		// Detect topology changes here, because the select below may have picked another ready case.
		select {
		case <-lastTopologyChanged:
			r.probeCount = 0
			r.skipDelay.Notify()
		default:
		}
		lastTopologyChanged = topologyChanged

		if topology.RejectReason != "" {
			r.client.wakeBuffered()
		}

		r.setTarget(topology.target())
		rt := r.client.route.Load()
		if r.direct != nil && !r.probing && rt == nil {
			r.startProbe(ctx, r.nextCandidate())
		}
		r.client.spreader.setStandbys(topology.InSync)
		r.client.setPartner(topology.LocalPartner)

		select {
		case <-ctx.Done():
			return
		case <-topologyChanged:
		case <-r.client.routeLost:
			r.probeCount = 0
		case <-directTimer.C:
			directTimer.Reset(directProbeInterval)
			if rt != nil && rt.detour && !r.probing {
				r.startProbe(ctx, r.direct)
			}
		case res := <-r.results:
			r.probing = false
			r.handleResult(res)
		}
	}
}

// stop closes all the client's connections, fails buffered requests and waits for the in-flight probe.
func (r *resolver) stop() {
	r.dropTarget()
	r.client.Drain()
	r.client.spreader.setStandbys(nil)
	r.client.setPartner("")
	r.client.Replicas.close()
	r.client.disconnects.Wait()
	if r.probing {
		<-r.results
	}
}

// setTarget switches to t if it differs from the current target.
func (r *resolver) setTarget(t Target) {
	if t == r.target {
		return
	}
	r.dropTarget()
	r.target = t
	r.probeCount = 0
	r.unreachableSince = time.Time{}
	if t.Address != "" {
		r.direct = newCandidate(r.client.connect(t.Address))
	}
}

// dropTarget closes the route and connections to the current target. Their attempts fail and are retried on the next
// route.
func (r *resolver) dropTarget() {
	r.cancelProbe()
	r.client.probeFailure.Store(nil)
	r.client.closeRoute(r.client.route.Load())
	if r.direct != nil {
		r.client.disconnect(r.direct.Node)
		r.direct = nil
	}
	r.dropDetour()
}

func (r *resolver) dropDetour() {
	if r.detour != nil {
		r.client.disconnect(r.detour.Node)
		r.detour = nil
	}
}

// nextCandidate returns the node to probe: the target, alternating with other processes once the target has been
// unreachable for detourDelay.
func (r *resolver) nextCandidate() *candidate {
	if r.unreachableSince.IsZero() || time.Since(r.unreachableSince) < detourDelay || r.lastProbed != r.direct {
		return r.direct
	}
	forwarders := slices.DeleteFunc(r.client.Route().Processes(), func(address string) bool {
		return address == r.target.Address || address == r.client.options.LocalAddress
	})
	if len(forwarders) == 0 {
		return r.direct
	}
	r.dropDetour()
	r.detourAddress = forwarders[r.detoursTried%len(forwarders)]
	r.detour = newCandidate(r.client.options.Connect(r.detourAddress, true))
	r.detoursTried++
	return r.detour
}

// startProbe starts a goroutine that probes node after the next backoff delay.
func (r *resolver) startProbe(ctx context.Context, node *candidate) {
	inFlight := r.client.probesInFlight
	delay := probeDelaysMS[min(r.probeCount, len(probeDelaysMS)-1)] * time.Millisecond
	if r.probeCount > 0 {
		delay = max(delay, time.Duration(inFlight.Load())*probeDelayPerMap)
	}
	r.probeCount++
	r.probing, r.lastProbed = true, node
	inFlight.Add(1)
	select {
	case <-r.skipDelay: // Discard a signal meant for an earlier probe.
	default:
	}
	ctx, cancel := context.WithTimeout(ctx, delay+probeTimeout)
	r.cancelProbe = cancel
	go func() {
		defer cancel()
		defer inFlight.Add(-1)
		err := r.sleep(ctx, delay)
		start := time.Now()
		if err == nil {
			err = node.CheckServing(ctx)
		}
		r.results <- probeResult{node: node, start: start, err: err}
	}()
}

// sleep waits out the delay before a probe, or until the topology changes.
func (r *resolver) sleep(ctx context.Context, delay time.Duration) error {
	if delay == 0 {
		return ctx.Err()
	}

	select {
	case <-ctx.Done():
	case <-time.After(delay):
	case <-r.skipDelay:
	}
	return ctx.Err()
}

// handleResult records whether the target is reachable, and opens the route if the probed node is serving.
func (r *resolver) handleResult(res probeResult) {
	if res.node != r.direct && res.node != r.detour {
		return // The probe was for an earlier target.
	}

	if res.node == r.direct {
		switch {
		case problem.CodeOf(res.err) == problem.NoSuchMap:
			// The topology may never reflect the deletion, for example while no monitor responds. Map IDs are not
			// reused.
			r.client.drain(res.err)
			r.dropTarget()
		case gotResponse(res.err):
			r.unreachableSince = time.Time{}
			r.client.probeFailure.Store(nil)
		default:
			r.unreachableSince = cmp.Or(r.unreachableSince, res.start)
			if last := r.client.ProbeFailure(); last == nil || last.Address == r.target.Address {
				r.recordFailure(r.target.Address, res.err)
			}
		}
	} else if isUpgradeRejected(res.err) {
		// A client behind an HTTP proxy is not expected to reach the primary directly, so this is the better explanation.
		r.recordFailure(r.detourAddress, res.err)
	}

	if res.err != nil {
		return
	}
	if rt := r.client.route.Load(); rt != nil && rt.node == res.node {
		return
	}

	isDetour := res.node == r.detour
	r.probeCount = 0
	r.client.openRoute(&route{target: r.target, node: res.node, detour: isDetour})

	log := &r.client.options.Log
	if isDetour {
		log.Warn().Str("primary", r.target.Name).Msg("primary unreachable, routing requests through another process")
	} else if r.detour != nil {
		log.Info().Str("primary", r.target.Name).Msg("direct route to primary restored")
		r.dropDetour()
	}
}

// isUpgradeRejected reports whether a probe failed in one of the ways that an HTTP proxy causes: by responding itself,
// by dropping the Upgrade header or by replacing the Host header.
func isUpgradeRejected(err error) bool {
	code := problem.CodeOf(err)
	return httpx.IsForeign(err) || code == problem.UnsupportedVersion || code == problem.Forbidden
}

func (r *resolver) recordFailure(address string, err error) {
	r.client.probeFailure.Store(&ProbeFailure{Target: r.target, Address: address, Err: err})
}

// gotResponse reports whether a probe that returned err reached its node. A rejection counts as a response.
func gotResponse(err error) bool {
	if errors.Is(err, rpc.ErrNoMemory) {
		return true
	}
	return !errors.Is(err, rpc.ErrNotSent) && !errors.Is(err, rpc.ErrLost) && !errors.Is(err, context.DeadlineExceeded)
}
