package reroute

import (
	"context"
	"errors"
	"slices"
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/rpc"
)

// probeDelaysMS has the delay before each probe of a target, in milliseconds. The last value is repeated. The first
// delays are short, because a new primary serves a few milliseconds after a view has named it.
var probeDelaysMS = []time.Duration{0, 1, 2, 2, 3, 5, 5, 10, 20, 40, 50}

const (
	// probeDelayPerMap is the least delay of a repeated probe, for each other map of this process that is probing. So
	// all maps together repeat at most 2,000 probes a second. More would take the CPU that their failovers need.
	probeDelayPerMap = 500 * time.Microsecond
	// probeTimeout bounds one probe, together with the dial that it may need.
	probeTimeout = 500 * time.Millisecond
	// detourDelay is how long the primary must be unreachable before detours are tried. A primary that has failed is
	// replaced in less time.
	detourDelay = 500 * time.Millisecond
	// directProbeInterval is how often the primary is probed directly while requests take a detour.
	directProbeInterval = 3 * time.Second
)

// resolver finds the route to the primary, for all requests of a client.
//
// A view only names the primary, which is called the target here. The target may not serve yet, may have died since, or
// may be unreachable from this process. If each held request found that out by itself, ten thousand of them would try a
// dead node again and again. So requests wait in the client's queue, and the resolver asks the target whether it
// serves. It has at most one such probe in flight, and repeats it until it succeeds. Then it opens the route.
//
// Only the resolver opens a route, and only to its present target. A request closes the route when it fails on it. The
// resolver closes it when a view names another target. It then also closes the old connections, so that the attempts
// on them end and are sent to the new primary, instead of waiting for a timeout. An open, direct route is not probed.
//
// A network fault may cut this process off from a primary that the monitors still reach, so no failover comes. After
// detourDelay, every second probe therefore asks another process whether it reaches the primary. If it does, the route
// is a detour through that process (see [Client.Forwarder]), until a direct probe succeeds again.
//
// The resolver's fields belong to the goroutine of [Client.Run], and need no lock. A probe runs on a goroutine of its
// own, so that a node that hangs does not delay the reaction to a new view.
type resolver struct {
	client *Client
	target Target
	direct *candidate // the target itself; nil if the view names no primary
	detour *candidate // the process that was tried last as a detour; nil if there is none

	unreachableSince time.Time // since when direct probes get no answer; zero if the last one got one
	detoursTried     int       // selects the next process to try

	probing     bool               // a probe is in flight, or its result is not yet received
	lastProbed  *candidate         // the node of the last probe that was started
	probeCount  int                // the index into probeDelaysMS; reset by a new view and by a change of the route
	cancelProbe context.CancelFunc // cancels the probe in flight
	skipDelay   wake.Notifier      // ends the delay before the probe in flight
	results     chan probeResult   // has capacity 1, so a probe never blocks
}

// candidate is a node that the resolver probes. It becomes the node of the route if it serves. The resolver compares
// candidates by pointer, to recognize the result of a probe of an earlier target.
type candidate struct {
	Node
	isLocal bool // it is the replica in this process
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

// Run keeps the route to the primary up to date until ctx ends. Then it fails the requests that wait for a primary, and
// closes all connections. It always returns nil.
func (c *Client) Run(ctx context.Context) error {
	r := &resolver{client: c, results: make(chan probeResult, 1), skipDelay: wake.NewNotifier(), cancelProbe: func() {}}
	defer r.stop()
	r.run(ctx)
	return nil
}

func (r *resolver) run(ctx context.Context) {
	directTimer := time.NewTimer(directProbeInterval)
	defer directTimer.Stop()
	var lastViewChanged <-chan struct{}
	for {
		view, viewChanged := r.client.refreshTopology()
		// A new view is detected here and not in the select below, which may have chosen another event that was ready.
		select {
		case <-lastViewChanged:
			r.probeCount = 0
			r.skipDelay.Notify()
		default:
		}
		lastViewChanged = viewChanged

		if view.Refused != "" {
			r.client.wakeBuffered()
		}
		r.setTarget(view.target())
		rt := r.client.route.Load()
		if r.direct != nil && !r.probing && rt == nil {
			r.startProbe(ctx, r.nextCandidate())
		}
		r.client.spreader.setStandbys(view.InSync)

		select {
		case <-ctx.Done():
			return
		case <-viewChanged:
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

// stop closes all connections of the client, fails the held requests, and waits for the probe in flight.
func (r *resolver) stop() {
	r.dropTarget()
	r.client.Drain()
	r.client.spreader.setStandbys(nil)
	r.client.Replicas.close()
	r.client.disconnects.Wait()
	if r.probing {
		<-r.results
	}
}

// setTarget turns to the primary that the view names, if that has changed.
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

// dropTarget closes the route and the connections that lead to the present target. Their attempts fail, and are sent
// again when there is a new route.
func (r *resolver) dropTarget() {
	r.cancelProbe()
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

// nextCandidate returns the node to probe. That is the target, but every second time another process if the target has
// been unreachable for detourDelay.
func (r *resolver) nextCandidate() *candidate {
	if r.unreachableSince.IsZero() || time.Since(r.unreachableSince) < detourDelay || r.lastProbed != r.direct {
		return r.direct
	}
	others := slices.DeleteFunc(r.client.Route().Processes(), func(address string) bool {
		return address == r.target.Address || address == r.client.options.LocalAddress
	})
	if len(others) == 0 {
		return r.direct
	}
	r.dropDetour()
	r.detour = newCandidate(r.client.options.Connect(others[r.detoursTried%len(others)], true))
	r.detoursTried++
	return r.detour
}

// startProbe starts a goroutine that waits for the next delay, and then asks node whether it serves.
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
	case <-r.skipDelay: // This signal was meant for an earlier probe.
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
			err = node.Serves(ctx)
		}
		r.results <- probeResult{node: node, start: start, err: err}
	}()
}

// sleep waits for the delay before a probe. A new view ends the wait early.
func (r *resolver) sleep(ctx context.Context, delay time.Duration) error {
	if delay == 0 {
		return ctx.Err()
	}
	timer := time.NewTimer(delay)
	defer timer.Stop()
	select {
	case <-ctx.Done():
	case <-timer.C:
	case <-r.skipDelay:
	}
	return ctx.Err()
}

// handleResult records whether the target is reachable, and opens the route if the probed node serves.
func (r *resolver) handleResult(res probeResult) {
	if res.node != r.direct && res.node != r.detour {
		return // The probe was for an earlier target.
	}
	if res.node == r.direct {
		switch {
		case problem.CodeOf(res.err) == problem.NoSuchMap:
			// The view may never show the drop, for example while no monitor answers. No other map gets the same id.
			r.client.drain(res.err)
			r.dropTarget()
		case gotResponse(res.err):
			r.unreachableSince = time.Time{}
		case r.unreachableSince.IsZero():
			r.unreachableSince = res.start
		}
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

// gotResponse reports whether a probe that returned err has reached its node. A refusal is an answer, too.
func gotResponse(err error) bool {
	if errors.Is(err, rpc.ErrNoMemory) {
		return true
	}
	return !errors.Is(err, rpc.ErrNotSent) && !errors.Is(err, rpc.ErrLost) && !errors.Is(err, context.DeadlineExceeded)
}
