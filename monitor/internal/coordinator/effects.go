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
	"understudy.example/pkg/transport/wire"
)

// Bounds of the shell's waits.
const (
	pushDeadline = 500 * time.Millisecond
	// pushing bounds the connections to a node. After a failover of many maps, their primaries may
	// be sealed at the same time.
	pushing       = 8
	applyDeadline = 2 * time.Second
)

// maxAsked bounds the nodes that are asked in one second. With encryption, each question takes
// about a millisecond of a processor, and heartbeats must not wait for that.
const maxAsked = 100

// carryOut carries out the rules' decisions. c.mu is held.
func (c *Coordinator) carryOut(ctx context.Context) {
	for _, e := range c.monitor.Effects() {
		switch e.Kind {
		case failover.EffectProbe:
			brief := c.assignment.Load().HasManyMaps()
			c.work.Go(func() { c.probe(ctx, e, brief) })
		case failover.EffectPropose:
			if m := e.Command.SetMembers; m != nil && m.Kind == registry.KindReplaced {
				c.opts.Metrics.replacing()
			}
			c.work.Go(func() { c.propose(ctx, e) })
		case failover.EffectLog:
			logEvent(c.log, c.reg, e)
		case failover.EffectFailover:
			logFailover(c.log, c.reg.MapName(e.Report.Map), e.Report)
			c.opts.Metrics.failover(e.Report)
		case failover.EffectAnswered:
			logFirstAnswer(c.log, c.reg.MapName(e.Report.Map), e.Report)
			c.opts.Metrics.answered(e.Report)
		case failover.EffectSeal:
			cluster := c.reg.Cluster
			c.work.Go(func() { c.seal(ctx, e, cluster) })
		case failover.EffectOrderDone:
			if e.Text != "" {
				c.opts.Metrics.aborted()
			}
			c.orderDone(e)
		case failover.EffectAskPeers:
			c.work.Go(func() { c.askPeers(ctx, e.Node) })
		case failover.EffectYield:
			c.work.Go(func() { c.yield(ctx, e) })
		}
	}
}

// probe requests a node's heartbeat on a new connection. It sends the registry's state along,
// so that the node learns this monitor's address. A brief probe does not: the state has many maps,
// and the node is probably dead. If it answers and sends no heartbeats, it gets a push.
func (c *Coordinator) probe(ctx context.Context, e failover.Effect, brief bool) {
	ctx, cancel := context.WithTimeout(ctx, e.Within)
	defer cancel()
	var hb *wire.Heartbeat
	var err error
	if !brief {
		hb, err = c.assign(ctx, c.probes, e.Address, c.assigned())
	}
	if brief || problem.CodeOf(err) != "" { // a code: the node is alive, but refuses this cluster's state
		hb, err = c.getHeartbeat(ctx, e.Address)
	}
	outcome := failover.ProbeAnswered
	var report protocol.NodeReport
	switch {
	case err == nil:
		report = hb.NodeReport
		c.log.Debug().Str("subject", e.Node).Msg("probe answered")
	case errors.Is(err, syscall.ECONNREFUSED):
		outcome = failover.ProbeRefused
	default:
		outcome = failover.ProbeSilent
	}
	if err == nil && hb.Name != e.Node {
		outcome = failover.ProbeRefused // another node uses the address now
	}
	c.notify(func(now time.Time) {
		c.monitor.ProbeDone(e.Node, e.Probe, outcome, report, now)
		if outcome == failover.ProbeAnswered {
			c.keep(hb)
			if _, registered := c.reg.Nodes[e.Node]; brief && registered && c.leads && !c.monitor.GetsHeartbeats(e.Node, now) {
				c.pushTo(e.Node)
			}
		}
	})
}

// propose applies a command to the registry. The rules see the result in the registry's next
// state.
func (c *Coordinator) propose(ctx context.Context, e failover.Effect) {
	ctx, cancel := context.WithTimeout(ctx, applyDeadline)
	defer cancel()
	if _, err := c.opts.Registry.Apply(ctx, e.Command); err != nil && ctx.Err() == nil {
		c.log.Warn().Err(err).Str("subject", e.Node).Msg("the registry did not apply the command")
	}
}

// seal asks the primary to stop writing, so that a standby can take over.
func (c *Coordinator) seal(ctx context.Context, e failover.Effect, cluster string) {
	a := failover.SealAnswer{Map: e.Map, Order: e.Order}
	var answer wire.SealAnswer
	err := c.Call(ctx, sealDeadline, e.Address, wire.PathSeal, wire.SealOrder{V: wire.Format, Cluster: cluster, Map: e.Map, Epoch: e.Epoch, To: e.To}, &answer)
	if err == nil {
		a.Position, err = answer.Position, wire.CheckFormat(answer.V)
	}
	if err != nil {
		a.Err = err.Error()
	}
	c.notify(func(now time.Time) { c.monitor.SealAnswered(a, now) })
}

// askPeers asks the other monitors whether they receive heartbeats of a suspected node.
func (c *Coordinator) askPeers(ctx context.Context, node string) {
	ctx, cancel := context.WithTimeout(ctx, pushDeadline)
	defer cancel()
	c.opts.Membership.AskHears(ctx, func(peer string, ago map[string]time.Duration) {
		if heard, ok := ago[node]; ok {
			c.notify(func(now time.Time) { c.monitor.PeerHears(peer, node, heard, now) })
		}
	})
}

// yield records the reason in the history, then transfers the leadership to another monitor.
func (c *Coordinator) yield(ctx context.Context, e failover.Effect) {
	c.propose(ctx, e)
	if err := c.opts.Registry.HandOver(ctx, e.Peer); err != nil {
		c.log.Warn().Err(err).Str("to", e.Peer).Msg("leadership not handed over")
	}
}

// askNodes asks the nodes on new connections, in turn if there are more than maxAsked. Only the
// leader decides by the answers. c.mu is held.
func (c *Coordinator) askNodes(time.Time) {
	if !c.leads || c.opts.Reaches == nil || len(c.reg.Nodes) == 0 {
		return
	}
	names := slices.Sorted(maps.Keys(c.reg.Nodes))
	next, _ := slices.BinarySearch(names, c.askNext)
	for range min(maxAsked, len(names)) {
		name := names[next%len(names)]
		address := c.reg.Nodes[name].Address
		c.work.Go(func() {
			answered := c.opts.Reaches(c.ctx, address)
			c.notify(func(now time.Time) { c.monitor.Reached(name, answered, now) })
		})
		next++
	}
	c.askNext = names[next%len(names)]
}

// logEvent writes one log line for the operator.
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
	if e.Retries > 0 {
		line = line.Str("retry", fmt.Sprintf("%d/%d", e.Retry, e.Retries))
	}
	if e.Detail != "" {
		line = line.Str("detail", e.Detail)
	}
	line.Msg(e.Text)
}

func logFailover(log zerolog.Logger, mapName string, f failover.Failover) {
	line := log.Info().Str("map", mapName).Uint64("epoch", uint64(f.Epoch)).Str("from", f.From).Str("to", f.To).Str("cause", f.Cause)
	timeline := f.Timeline()
	for _, step := range []string{"suspected", "declared", "asked", "sealed", "committed", "accepted", "serving"} {
		if ms, ok := timeline[step]; ok {
			line = line.Float64(step+"_ms", ms)
		}
	}
	line.Int64("duration_ms", registry.DurationMS(timeline)).Str("summary", f.Summary()).Msg(f.Kind + " complete")
}

func logFirstAnswer(log zerolog.Logger, mapName string, f failover.Failover) {
	log.Info().Str("map", mapName).Uint64("epoch", uint64(f.Epoch)).Str("primary", f.To).Float64("first_answer_ms", f.Timeline()["first_answer"]).Int("held", f.Held).
		Msg("the new primary has answered its first request")
}
