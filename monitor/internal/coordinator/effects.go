package coordinator

import (
	"context"
	"errors"
	"syscall"
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/failover"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/transport/wire"
)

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
