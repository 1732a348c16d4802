package coordinator

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"syscall"
	"time"

	"github.com/rs/zerolog"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/failover"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/sys/logs"
	"understudy.example/pkg/transport/wire"
)

const (
	// pushTimeout bounds a push to a node, and a question to the other monitors.
	pushTimeout = 500 * time.Millisecond
	// asyncStandbyPushTimeout bounds a push to a follower. It may be far away, and a new encrypted connection and a request
	// take four round trips.
	asyncStandbyPushTimeout = 2 * time.Second
	// applyTimeout bounds a command to the registry.
	applyTimeout = 2 * time.Second
)

// maxChecksPerRound bounds the nodes that checkNodes asks in one second. With encryption, each new connection takes
// about a millisecond of CPU time, and heartbeats must not wait for that.
const maxChecksPerRound = 100

// runEffects carries out the decisions that the rules have made since the last call. The caller holds c.mu, so
// every effect that can block runs in a worker. A worker gets copies of what it needs from the guarded fields.
func (c *Coordinator) runEffects(ctx context.Context) {
	for _, e := range c.rules.Effects() {
		switch e.Kind {
		case failover.EffectProbe:
			brief := c.assignment.Load().HasManyMaps()
			c.workers.Go(func() { c.probe(ctx, e, brief) })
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
		case failover.EffectResponded:
			logFirstResponse(c.log, c.reg.MapName(e.Report.Map), e.Report)
			c.opts.Metrics.observeFirstResponse(e.Report)
		case failover.EffectQuiesce:
			cluster, successor := c.reg.Cluster, c.reg.Nodes[c.reg.NameOf(e.To)].Address
			c.workers.Go(func() { c.quiesce(ctx, e, cluster, successor) })
		case failover.EffectTestDisk:
			c.workers.Go(func() { c.caller.testDisk(ctx, e.Address) }) // The node's heartbeats bring the result.
		case failover.EffectRequestDone:
			if e.Text != "" {
				c.opts.Metrics.countAbort()
			}
			c.adminRequestDone(e)
		case failover.EffectQueryPeers:
			c.workers.Go(func() { c.queryPeers(ctx, e.Node) })
		case failover.EffectTransferLead:
			c.workers.Go(func() { c.yield(ctx, e) })
		case failover.EffectReach:
			// The rules expect one failed check a second, and checkNodes provides it. But in a large cluster it asks each
			// node less often, so a closed primary would be found only after the hold of its removals has ended.
			countFailure := len(c.reg.Nodes) > maxChecksPerRound
			c.workers.Go(func() { c.reach(ctx, e.Node, e.Address, countFailure) })
		case failover.EffectRaiseLevel:
			c.workers.Go(func() { c.raiseLevel(ctx, e.FeatureLevel) })
		}
	}
}

// probe requests a node's heartbeat on a new connection, and gives the outcome to the rules.
//
// Normally it sends the assignment along, so that the node learns this monitor's address. A brief probe does not,
// because the assignment has many maps and the node is probably dead. If such a node answers and sends this monitor
// no heartbeats, it gets a push afterwards.
func (c *Coordinator) probe(ctx context.Context, e failover.Effect, brief bool) {
	ctx, cancel := context.WithTimeout(ctx, e.Timeout)
	defer cancel()
	var hb *wire.Heartbeat
	var err error
	if !brief {
		hb, err = c.caller.assign(ctx, c.caller.probeClient, e.Address, c.currentAssignment())
	}
	// An error with a code means that the node is alive, but refuses this cluster's assignment.
	if brief || problem.CodeOf(err) != "" {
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
		outcome = failover.ProbeSilent
	}
	if err == nil && hb.Name != e.Node {
		outcome = failover.ProbeRefused // Another node uses the address now.
	}
	c.submitOrDrop(func(now time.Time) {
		c.rules.ProbeDone(e.Node, e.Probe, outcome, report, now)
		if outcome == failover.ProbeResponded {
			c.storeHeartbeat(hb)
			_, registered := c.reg.Nodes[e.Node]
			if brief && registered && c.leading && !c.rules.GetsHeartbeats(e.Node, now) {
				c.pushTo(e.Node)
			}
		}
	})
}

// propose applies a command of the rules to the registry. It reports nothing back: the rules see the result in the
// registry's next state.
func (c *Coordinator) propose(ctx context.Context, e failover.Effect) {
	ctx, cancel := context.WithTimeout(ctx, applyTimeout)
	defer cancel()
	if _, err := c.opts.Store.Apply(ctx, e.Command); err != nil && ctx.Err() == nil {
		c.log.Warn().Err(err).Str("subject", e.Node).Msg("failed to apply registry command")
	}
}

// quiesce asks the primary to stop writing for a switchover, and gives the rules the position at which its journal
// ends. First the node at the address successor tests its disk, so that clients do not wait for a switchover that
// cannot succeed.
func (c *Coordinator) quiesce(ctx context.Context, e failover.Effect, cluster, successor string) {
	a := failover.QuiesceResponse{Map: e.Map, Request: e.Request, Err: c.caller.testDisk(ctx, successor)}
	awaited := false // The switchover ends if the test has failed, and may have ended for another reason meanwhile.
	c.submitOrDrop(func(now time.Time) {
		if a.Err != "" {
			c.rules.QuiesceResponded(a, now)
		}
		awaited = c.rules.AwaitsQuiesce(e.Map, e.Request)
	})
	if !awaited {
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
	c.submitOrDrop(func(now time.Time) { c.rules.QuiesceResponded(a, now) })
}

// queryPeers asks the other monitors when they last received a heartbeat of a suspected node, and gives their answers
// to the rules.
func (c *Coordinator) queryPeers(ctx context.Context, node string) {
	ctx, cancel := context.WithTimeout(ctx, pushTimeout)
	defer cancel()
	c.opts.Membership.QueryHeartbeatAges(ctx, func(peer string, ago map[string]time.Duration) {
		if evidence, ok := ago[node]; ok {
			c.submitOrDrop(func(now time.Time) { c.rules.PeerContact(peer, node, evidence, now) })
		}
	})
}

// yield transfers the leadership to the monitor that the rules have chosen. It first records the reason in the
// history, which only a leader can do.
func (c *Coordinator) yield(ctx context.Context, e failover.Effect) {
	c.propose(ctx, e)
	if err := c.opts.Store.TransferLeadership(ctx, e.Peer); err != nil {
		c.log.Warn().Err(err).Str("to", e.Peer).Msg("failed to transfer leadership")
	}
}

// checkNodes asks the nodes whether they answer on a new connection. Heartbeats cannot show that, because their
// connection exists already (pkg/protocol/DESIGN.md, "A primary that is up, and of no use"). If there are more than
// maxChecksPerRound nodes, the next call continues where this one ends. Only the leader decides by the results, but
// every monitor checks, because it needs such connections for the requests of its clients. It leaves out passive
// followers: no rule uses their result, and new connections would be most of their traffic. The caller holds c.mu.
func (c *Coordinator) checkNodes(time.Time) {
	if c.opts.Reaches == nil || len(c.reg.Nodes) == 0 {
		return
	}
	names := slices.Sorted(maps.Keys(c.reg.Nodes))
	next, _ := slices.BinarySearch(names, c.nextChecked)
	for range min(maxChecksPerRound, len(names)) {
		name := names[next%len(names)]
		if n := c.reg.Nodes[name]; !c.assignment.Load().IsPassive(n.UUID) {
			c.workers.Go(func() { c.reach(c.ctx, name, n.Address, true) })
		}
		next++
	}
	c.nextChecked = names[next%len(names)]
}

// logEvent writes a log line that the rules ask for.
func logEvent(log zerolog.Logger, reg registry.Registry, e failover.Effect) {
	var line *zerolog.Event
	switch e.Level {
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

// logFailover logs a completed change of the primary, with the time to each of its steps.
func logFailover(log zerolog.Logger, mapName string, f failover.Failover) {
	line := log.Info().Str("map", mapName).Uint64("epoch", uint64(f.Epoch)).
		Str("from", f.From).Str("to", f.To).Str("cause", f.Cause)
	timeline := f.Timeline()
	for _, step := range []string{"suspected", "declared", "asked", "sealed", "committed", "accepted", "serving"} {
		if ms, ok := timeline[step]; ok {
			line = line.Float64(step+"_ms", ms)
		}
	}
	line.Int64("duration_ms", registry.DurationMS(timeline)).Str("summary", f.Summary()).Msg(f.Kind + " complete")
}

func logFirstResponse(log zerolog.Logger, mapName string, f failover.Failover) {
	log.Info().Str("map", mapName).Uint64("epoch", uint64(f.Epoch)).Str("primary", f.To).
		Float64("first_answer_ms", f.Timeline()["first_answer"]).Int("held", f.Held).
		Msg("new primary served its first request")
}
