package coordinator

import (
	"cmp"
	"context"
	"slices"
	"sync"
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/failover"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/transport/reroute"
	"understudy.example/pkg/transport/wire"
)

// received is a heartbeat with what only the status shows.
type received struct {
	message *wire.Heartbeat
	skew    time.Duration // the node's wall clock minus this monitor's
	count   uint64        // of heartbeats since the node's start, with this one
}

// sender is the node that sends its heartbeats on a connection.
type sender struct {
	name string
	boot protocol.Boot
}

// Heartbeat processes a node's heartbeat and returns the registry's newest state.
func (c *Coordinator) Heartbeat(conn any, hb *wire.Heartbeat) (*wire.Assignment, error) {
	report := hb.NodeReport
	if hb.Cluster == "" { // only for nodes without a cluster: Views takes a lock
		report.StrayMonitors = hb.Monitors - len(c.opts.Membership.Views(""))
	}
	var refusal error
	err := c.report(func(now time.Time) {
		refusal = c.monitor.Heard(report, now)
		if refusal == nil && conn != nil {
			c.current[hb.Name] = conn
			c.conns[conn] = sender{hb.Name, hb.Boot}
		}
		c.keep(hb)
	})
	if err != nil {
		return nil, err
	}
	if refusal != nil {
		return nil, refusal
	}
	return c.assigned(), nil
}

// keep stores a registered node's heartbeat for the status. c.mu is held.
func (c *Coordinator) keep(hb *wire.Heartbeat) {
	if n, ok := c.reg.Nodes[hb.Name]; ok && n.UUID == hb.UUID && n.Boot == hb.Boot {
		if order := func(a, b protocol.MapReport) int { return cmp.Compare(a.Map, b.Map) }; !slices.IsSortedFunc(hb.Maps, order) {
			slices.SortFunc(hb.Maps, order) // for NodeReport.Map
		}
		last, now := c.heartbeats[hb.Name], &received{message: hb, skew: hb.Sent.Sub(time.Now().Round(0)), count: 1}
		c.stale = c.stale || last == nil || positionsChanged(last.message, hb)
		if last != nil && last.message.Boot == hb.Boot {
			now.count += last.count
		}
		c.heartbeats[hb.Name] = now
		if c.opts.Heard != nil {
			c.opts.Heard(hb)
		}
	}
}

// positionsChanged returns true if a journal has grown between two heartbeats: the best standby
// to read from may be another one.
func positionsChanged(before, now *wire.Heartbeat) bool {
	return !slices.EqualFunc(before.Maps, now.Maps, func(a, b protocol.MapReport) bool { return a.Position == b.Position })
}

// ConnClosed reports the end of a connection that carried heartbeats. The rules ignore it if
// the node has already opened a newer connection.
func (c *Coordinator) ConnClosed(conn any) {
	c.notify(func(now time.Time) {
		b, ok := c.conns[conn]
		delete(c.conns, conn)
		if ok && c.current[b.name] == conn && c.ctx.Err() == nil { // a monitor that stops closes them itself
			delete(c.current, b.name)
			c.monitor.ConnClosed(b.name, b.boot, now)
		}
	})
}

// Propose applies the changes in a node's proposal to the registry.
func (c *Coordinator) Propose(ctx context.Context, p *wire.Proposal) (wire.ProposalAnswer, error) {
	if err := wire.CheckFormat(p.V); err != nil {
		return wire.ProposalAnswer{}, err
	}
	if have := c.opts.Registry.State().Cluster; p.Cluster != have {
		return wire.ProposalAnswer{}, problem.Errorf(problem.WrongCluster, "the proposal is for cluster %s, and this monitor belongs to cluster %s", p.Cluster, have)
	}
	changes := p.Changes()
	if len(changes) > wire.MaxChanges {
		return wire.ProposalAnswer{}, problem.Errorf(problem.BadRequest,
			"the proposal has %d changes: send at most %d in one", len(changes), wire.MaxChanges)
	}
	records, errs := make([]protocol.MapConfig, len(changes)), make([]error, len(changes))
	var applying sync.WaitGroup
	for i := range changes {
		applying.Go(func() { // commands that wait together share a write to the log
			reg, err := c.opts.Registry.Apply(ctx, registry.Command{ChangeInSync: &changes[i]})
			records[i], errs[i] = reg.Maps[changes[i].Map], err
		})
	}
	applying.Wait()
	accepted := records[:0]
	for i, err := range errs {
		if err == nil {
			accepted = append(accepted, records[i])
		}
	}
	if len(accepted) == 0 {
		return wire.ProposalAnswer{}, errs[0]
	}
	return wire.ProposalAnswer{V: wire.Format, Record: accepted[0], More: accepted[1:]}, nil
}

// reopened is the first answer of a map's primary.
type reopened struct {
	id protocol.MapID
	reroute.Reopening
}

// Reopened reports the first answer of a primary after an interruption. It does not block: the
// reroute client calls it while requests wait.
func (c *Coordinator) Reopened(id protocol.MapID, r reroute.Reopening) {
	select {
	case c.reopened <- reopened{id, r}:
		c.changed.Ring()
	default: // the report of the failover is written without this time
	}
}

// Limits of operators' orders.
const (
	// orderDeadline bounds a change of the primary. The rules abort it earlier.
	orderDeadline = 10 * time.Second
	sealDeadline  = 3 * time.Second
)

// result is the outcome of an order.
type result struct {
	report failover.Failover
	why    string // why it was aborted; empty: it was carried out
}

// Change changes a primary. begin gives the order to the rules, as one event, and returns its number.
// Change waits for its result, for up to 10 s.
func (c *Coordinator) Change(ctx context.Context, begin func(m *failover.Monitor, now time.Time) (uint64, error)) (failover.Failover, error) {
	ctx, cancel := context.WithTimeout(ctx, orderDeadline)
	defer cancel()
	done := make(chan result, 1)
	var order uint64
	var refusal error
	err := c.do(func(now time.Time) {
		if ctx.Err() != nil {
			refusal = problem.Errorf(problem.NoLeader, "the order was read after its sender had given up, and is not carried out")
			return
		}
		if order, refusal = begin(c.monitor, now); refusal == nil {
			c.orders[order] = done
		}
	})
	switch {
	case err != nil:
		return failover.Failover{}, err
	case refusal != nil:
		return failover.Failover{}, refusal
	}
	select {
	case e := <-done:
		if e.why != "" {
			return failover.Failover{}, problem.Errorf(problem.StaleVersion, "aborted: %s", e.why)
		}
		return e.report, nil
	case <-c.done: // no result will come
		return failover.Failover{}, problem.Errorf(problem.OutcomeUnknown, "this monitor stops before the change is complete: see client -history for its outcome")
	case <-ctx.Done():
		c.notify(func(time.Time) { delete(c.orders, order) })
		return failover.Failover{}, problem.Errorf(problem.OutcomeUnknown, "the change is still under way: see client -history for its outcome")
	}
}

// orderDone delivers the result of an order. c.mu is held.
func (c *Coordinator) orderDone(e failover.Effect) {
	if done := c.orders[e.Order]; done != nil {
		done <- result{e.Report, e.Text}
		delete(c.orders, e.Order)
	}
}
