package coordinator

import (
	"context"
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol/failover"
	"understudy.example/pkg/transport/wire"
)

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
