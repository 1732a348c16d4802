package understudytest

import (
	"context"
	"time"

	"understudy.example/pkg/daemon/etcdapi"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/transport/web"
)

// failoverPause is about as long as a cluster has no primary after a crash.
const failoverPause = 100 * time.Millisecond

// faults are those that were ordered.
type faults struct {
	failingOver    time.Time // until when
	hangs          bool
	loseAnswer     bool
	hangAfterWrite bool
}

// Failover has the other node take over all maps, as after a crash of the primary. It returns at once.
// Requests wait for 100 ms and do not fail, watches go on, and all leases and keys that end begin
// their time anew.
func (c *Cluster) Failover() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.epoch++
	c.faults.failingOver = time.Now().Add(failoverPause)
	for _, m := range c.maps {
		m.TakeOver(c.primary())
	}
	c.changed.Send()
}

// Hang leaves the cluster without a primary until [Cluster.Resume]. Nothing is applied, and no key ends.
// Requests wait. After the client's Hold, or when their context ends, they fail with the code no_primary.
// Watches that have begun go on afterwards.
func (c *Cluster) Hang() { c.order(func(f *faults) { f.hangs = true }) }

// LoseAnswer has the next write applied, and then closes its connection without an answer. The Go library
// sends the write again and gets the stored answer. Clients of HTTP and of etcd see the broken
// connection.
func (c *Cluster) LoseAnswer() { c.order(func(f *faults) { f.loseAnswer = true }) }

// HangAfterWrite has the next write applied but not answered, and then the cluster hangs as after
// [Cluster.Hang]. Unless it resumes in time, that write fails with [understudy.ErrOutcomeUnknown].
func (c *Cluster) HangAfterWrite() { c.order(func(f *faults) { f.hangAfterWrite = true }) }

// Resume ends a hang, and withdraws the faults that wait for the next write.
func (c *Cluster) Resume() { c.order(func(f *faults) { *f = faults{failingOver: f.failingOver} }) }

func (c *Cluster) order(change func(*faults)) {
	c.mu.Lock()
	defer c.mu.Unlock()
	change(&c.faults)
}

// refusal returns why no request is answered now, or nil.
func (f *faults) refusal() error {
	switch {
	case f.hangs:
		return problem.RetryLater(problem.NoPrimary, "the cluster in memory was told to hang")
	case time.Now().Before(f.failingOver):
		return problem.RetryLater(problem.NotPrimary, "the cluster in memory is failing over")
	}
	return nil
}

// afterWrite returns an error if the write of ctx, which was applied, gets no answer.
func (f *faults) afterWrite(ctx context.Context) error {
	if !f.loseAnswer && !f.hangAfterWrite {
		return nil
	}
	if f.loseAnswer {
		breakConnection(ctx)
	}
	f.hangs, f.loseAnswer, f.hangAfterWrite = f.hangAfterWrite, false, false
	return problem.Errorf(problem.OutcomeUnknown, "the cluster in memory was told to lose this answer")
}

// breakConnection closes the connection on which the request of ctx has arrived.
func breakConnection(ctx context.Context) {
	conn := web.ConnOf(ctx)
	if conn == nil {
		conn = etcdapi.ConnOf(ctx)
	}
	if conn != nil {
		_ = conn.Close() // the client may have closed it
	}
}
