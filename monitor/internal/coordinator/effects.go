package coordinator

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sort"
	"syscall"
	"time"

	"github.com/rs/zerolog"

	"understudy.example/monitor/failover"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/sys/logs"
	"understudy.example/pkg/transport/wire"
)

const (
	// pushTimeout bounds a push to a node, and a query to the peers.
	pushTimeout = 500 * time.Millisecond
	// asyncStandbyPushTimeout bounds a push to an asynchronous standby. It may be in a distant region, and a request on
	// a new encrypted connection takes four round trips.
	asyncStandbyPushTimeout = 2 * time.Second
	// applyTimeout bounds a registry command.
	applyTimeout = 2 * time.Second
)

// maxChecksPerRound limits the nodes that checkNodes checks per second. Each new encrypted connection costs about a
// millisecond of CPU time, which must not delay heartbeats.
const maxChecksPerRound = 100

// runEffects executes the effects that the rules have produced since the last call. c.mu must be held, so any effect
// that can block runs in a worker, which receives copies of the guarded fields it needs.
func (c *Coordinator) runEffects(ctx context.Context) {
	for _, e := range c.rules.Effects() {
		switch e.Kind {
		case failover.EffectProbe:
			omitAssignment := c.assignment.Load().HasManyMaps()
			c.workers.Go(func() { c.probe(ctx, e, omitAssignment) })
		case failover.EffectPropose:
			if m := e.Command.SetMembers; m != nil && m.Kind == registry.KindReplaced {
				c.opts.Metrics.countReplacement()
			}
			c.workers.Go(func() { c.propose(ctx, e) })

		case failover.EffectLog:
			logEvent(c.log, c.reg, e)
		case failover.EffectFailover:
			logFailover(c.log, c.reg.MapName(e.Report.Map), e.Report)
			c.opts.Metrics.countFailover(e.Report)
		case failover.EffectFirstResponse:
			logFirstResponse(c.log, c.reg.MapName(e.Report.Map), e.Report)
			c.opts.Metrics.observeFirstResponse(e.Report)

		case failover.EffectQuiesce:
			cluster, successor := c.reg.Cluster, c.reg.Nodes[c.reg.NodeName(e.To)].Address
			c.workers.Go(func() { c.quiesce(ctx, e, cluster, successor) })
		case failover.EffectTestDisk:
			c.workers.Go(func() { c.caller.testDisk(ctx, e.Address) }) // The result arrives in the node's heartbeats.

		case failover.EffectRequestDone:
			if e.Text != "" {
				c.opts.Metrics.countAbort()
			}
			c.adminRequestDone(e)

		case failover.EffectQueryPeers:
			c.workers.Go(func() { c.queryPeers(ctx, e.Node) })
		case failover.EffectTransferLeadership:
			c.workers.Go(func() { c.transferLeadership(ctx, e) })

		case failover.EffectCheckReachability:
			// The rules expect one failed check per second, which checkNodes normally provides. In a large cluster it
			// visits each node less often, so an unreachable primary would not be detected until its removals were no
			// longer deferred.
			countFailure := len(c.reg.Nodes) > maxChecksPerRound
			c.workers.Go(func() { c.checkReachability(ctx, e.Node, e.Address, countFailure) })
		case failover.EffectRaiseLevel:
			c.workers.Go(func() { c.raiseLevel(ctx, e.FeatureLevel) })
		}
	}
}

// probe requests a node's heartbeat on a new connection and reports the outcome to the rules.
//
// A probe normally includes the assignment, so that the node learns this monitor's address. It is omitted if
// omitAssignment is set, because the assignment contains many maps and the node is probably dead. If the node does
// respond but is not sending heartbeats to this monitor, a push follows.
func (c *Coordinator) probe(ctx context.Context, e failover.Effect, omitAssignment bool) {
	ctx, cancel := context.WithTimeout(ctx, e.Timeout)
	defer cancel()
	var hb *wire.Heartbeat
	var err error
	if !omitAssignment {
		hb, err = c.caller.assign(ctx, c.caller.probeClient, e.Address, c.currentAssignment())
	}
	// An error code means that the node is alive but rejected this cluster's assignment.
	if omitAssignment || problem.CodeOf(err) != "" {
		hb, err = c.caller.getHeartbeat(ctx, e.Address)
	}
	outcome := failover.ProbeResponded
	var report protocol.NodeReport
	switch {
	case err == nil:
		report = hb.NodeReport
		c.log.Debug().Str("subject", e.Node).Msg("probe succeeded")
	case errors.Is(err, syscall.ECONNREFUSED):
		outcome = failover.ProbeRefused
	default:
		outcome = failover.ProbeTimedOut
	}
	if err == nil && hb.Name != e.Node {
		outcome = failover.ProbeRefused // The address now belongs to another node.
	}
	c.submitOrDrop(func(now time.Time) {
		c.rules.HandleProbeResult(e.Node, e.Probe, outcome, report, now)
		if outcome == failover.ProbeResponded {
			c.storeHeartbeat(hb)
			_, registered := c.reg.Nodes[e.Node]
			if omitAssignment && registered && c.isLeader && !c.rules.IsReceivingHeartbeats(e.Node, now) {
				c.pushTo(e.Node)
			}
		}
	})
}

// propose applies a command from the rules to the registry. It reports no result, because the rules observe the outcome
// in the next registry state.
func (c *Coordinator) propose(ctx context.Context, e failover.Effect) {
	ctx, cancel := context.WithTimeout(ctx, applyTimeout)
	defer cancel()
	if _, err := c.opts.Store.Apply(ctx, e.Command); err != nil && ctx.Err() == nil {
		c.log.Warn().Err(err).Str("subject", e.Node).Msg("failed to apply registry command")
	}
}

// quiesce asks the primary to stop writing for a switchover, and reports its final journal position to the rules. It
// first has the node at address successor test its disk, so that clients are not blocked by a switchover that cannot
// succeed.
func (c *Coordinator) quiesce(ctx context.Context, e failover.Effect, cluster, successor string) {
	a := failover.QuiesceResponse{Map: e.Map, Request: e.Request, Err: c.caller.testDisk(ctx, successor)}
	stillPending := false // A failed test aborts the switchover, which may also have ended for another reason.
	c.submitOrDrop(func(now time.Time) {
		if a.Err != "" {
			c.rules.HandleQuiesceResponse(a, now)
		}
		stillPending = c.rules.IsQuiescePending(e.Map, e.Request)
	})
	if !stillPending {
		return
	}
	var response wire.QuiesceResponse
	request := wire.QuiesceRequest{V: wire.Format, Cluster: cluster, Map: e.Map, Epoch: e.Epoch, To: e.To}
	err := c.caller.sendAdminRequest(ctx, c.requestTimeout(quiesceTimeout), e.Address, wire.PathQuiesce, request, &response)
	if err == nil {
		a.Position, err = response.Position, wire.CheckFormat(response.V)
	}
	if err != nil {
		a.Err = err.Error()
	}
	c.submitOrDrop(func(now time.Time) { c.rules.HandleQuiesceResponse(a, now) })
}

// queryPeers asks the other monitors when they last received a heartbeat from a suspect node, and passes their
// responses to the rules.
func (c *Coordinator) queryPeers(ctx context.Context, node string) {
	ctx, cancel := context.WithTimeout(ctx, pushTimeout)
	defer cancel()
	c.opts.Membership.QueryHeartbeatAges(ctx, func(peer string, ages map[string]time.Duration) {
		if evidence, ok := ages[node]; ok {
			c.submitOrDrop(func(now time.Time) { c.rules.HandlePeerContact(peer, node, evidence, now) })
		}
	})
}

// transferLeadership transfers leadership to the monitor chosen by the rules. It records the reason in the history
// first, while this monitor is still the leader and able to.
func (c *Coordinator) transferLeadership(ctx context.Context, e failover.Effect) {
	c.propose(ctx, e)
	if err := c.opts.Store.TransferLeadership(ctx, e.Peer); err != nil {
		c.log.Warn().Err(err).Str("to", e.Peer).Msg("failed to transfer leadership")
	}
}

// checkNodes checks that the nodes accept new connections. Heartbeats cannot show this, because they use an established
// connection (see "Degraded primaries" in PROTOCOL.md). With more than maxChecksPerRound nodes,
// each call resumes where the last one stopped.
//
// Only the leader acts on the results, but every monitor runs the checks because it needs such connections to forward
// client requests. Passive asynchronous standbys are skipped: no rule uses their results, and new connections would
// dominate their traffic. c.mu must be held.
func (c *Coordinator) checkNodes(time.Time) {
	if c.opts.CheckReachable == nil || len(c.reg.Nodes) == 0 {
		return
	}
	names := slices.Sorted(maps.Keys(c.reg.Nodes))
	next, _ := slices.BinarySearch(names, c.nextNodeToCheck)
	for range min(maxChecksPerRound, len(names)) {
		name := names[next%len(names)]
		if n := c.reg.Nodes[name]; !c.assignment.Load().IsPassive(n.UUID) {
			c.workers.Go(func() { c.checkReachability(c.ctx, name, n.Address, true) })
		}
		next++
	}
	c.nextNodeToCheck = names[next%len(names)]
}

// logEvent writes a log line on behalf of the rules.
func logEvent(log zerolog.Logger, reg registry.Registry, e failover.Effect) {
	var line *zerolog.Event
	switch e.Level {
	case failover.LogDebug:
		line = log.Debug()
	case failover.LogInfo:
		line = log.Info()
	case failover.LogWarn:
		line = log.Warn()
	case failover.LogError:
		line = log.Error()
	}
	if e.Map != protocol.DefaultMap {
		line = line.Str("map", reg.MapName(e.Map))
	}
	if e.Node != "" {
		line = line.Str("subject", e.Node)
	}
	if e.Rule != "" {
		line = line.Str("rule", e.Rule)
	}
	if e.Sampled {
		line = line.Func(logs.Sampled())
	}
	if e.Retries > 0 {
		line = line.Str("retry", fmt.Sprintf("%d/%d", e.Retry, e.Retries))
	}
	if e.Detail != "" {
		line = line.Str("detail", e.Detail)
	}
	line.Msg(e.Text)
}

// logMilestones logs the joins and first primaries after the event with ID after. The rules cannot log them, because
// they do not learn whether a proposal was committed.
func logMilestones(log zerolog.Logger, reg registry.Registry, after uint64) {
	first := sort.Search(len(reg.History), func(i int) bool { return reg.History[i].ID > after })
	for _, e := range reg.History[first:] {
		switch {
		case e.Kind == registry.KindJoined:
			log.Info().Str("name", e.Node).Str("address", reg.Nodes[e.Node].Address).Msg("node joined")
		case e.Kind == registry.KindBootstrapped, e.Kind == registry.KindMapCreated && e.Node != "":
			log.Info().Str("map", reg.MapName(e.Map)).Str("primary", e.Node).Msg("primary elected")
		}
	}
}

// logFailover logs a completed primary change, including the time to each phase.
func logFailover(log zerolog.Logger, mapName string, f failover.Failover) {
	line := log.Info().Str("map", mapName).Uint64("epoch", uint64(f.Epoch)).
		Str("from", f.From).Str("to", f.To).Str("cause", f.Cause)
	timeline := f.Timeline()
	for _, step := range []string{"suspected", "declared", "requested", "quiesced", "committed", "accepted", "serving"} {
		if ms, ok := timeline[step]; ok {
			line = line.Float64(step+"_ms", ms)
		}
	}
	line.Int64("duration_ms", registry.DurationMS(timeline)).Str("summary", f.Summary()).Msg(string(f.Kind) + " complete")
}

func logFirstResponse(log zerolog.Logger, mapName string, f failover.Failover) {
	log.Info().Str("map", mapName).Uint64("epoch", uint64(f.Epoch)).Str("primary", f.To).
		Float64("first_response_ms", f.Timeline()["first_response"]).Int("buffered", f.BufferedRequests).
		Msg("new primary served its first request")
}
