package understudytest

import (
	"context"
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/transport/web"
)

// failoverDelay is about how long a real cluster has no primary after a crash.
const failoverDelay = 100 * time.Millisecond

// faults has the faults that a test has requested. The cluster's mutex guards it.
type faults struct {
	failoverUntil  time.Time // when the latest failover ends
	hanging        bool
	loseResponse   bool // applies to the next write
	hangAfterWrite bool // applies to the next write
}

// Failover makes the other node the primary of all maps, as after a crash. It returns at once. Requests wait
// for 100 ms and then succeed, and watches continue. The time of renewed leases restarts. Other leases and
// expiring keys go on, and lose up to two minutes of the time that has passed, as in a real cluster.
func (c *Cluster) Failover() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.epoch++
	c.faults.failoverUntil = time.Now().Add(failoverDelay)
	for _, m := range c.maps {
		m.TakeOver(c.primary())
	}
	c.changed.Send()
}

// Hang leaves the cluster without a primary until [Cluster.Resume]. Meanwhile no write is applied, and no key
// expires. Requests wait, and fail with the code no_primary when the client's Hold or their context ends.
// Watches that have started continue after Resume.
//
// Stale and session reads over HTTP are answered, as by a standby. Those of the Go library wait, because it asks only
// the primary.
func (c *Cluster) Hang() { c.setFaults(func(f *faults) { f.hanging = true }) }

// LoseResponse makes the cluster apply the next write, and then close its connection without an answer. The Go
// library sends the write again and receives the stored answer. Clients of HTTP and of etcd see the broken
// connection.
func (c *Cluster) LoseResponse() { c.setFaults(func(f *faults) { f.loseResponse = true }) }

// HangAfterWrite makes the cluster apply the next write, and then hang as after [Cluster.Hang] without
// answering it. That write fails with [understudy.ErrOutcomeUnknown], unless [Cluster.Resume] is called before
// it gives up.
func (c *Cluster) HangAfterWrite() { c.setFaults(func(f *faults) { f.hangAfterWrite = true }) }

// Resume ends a hang. It also cancels a [Cluster.LoseResponse] or [Cluster.HangAfterWrite] that no write has
// triggered yet.
func (c *Cluster) Resume() {
	c.setFaults(func(f *faults) { *f = faults{failoverUntil: f.failoverUntil} })
}

func (c *Cluster) setFaults(change func(*faults)) {
	c.mu.Lock()
	defer c.mu.Unlock()
	change(&c.faults)
}

// check returns the error with which requests are refused now, or nil if the cluster serves.
func (f *faults) check() error {
	switch {
	case f.hanging:
		return problem.RetryLater(problem.NoPrimary, "in-memory cluster is simulating a hang")
	case time.Now().Before(f.failoverUntil):
		return problem.RetryLater(problem.NotPrimary, "in-memory cluster is failing over")
	}
	return nil
}

// afterWrite triggers the faults that wait for a write. It is called when the write of ctx has been applied,
// and returns an error if that write must not be answered. The caller holds mu.
func (c *Cluster) afterWrite(ctx context.Context) error {
	f := &c.faults
	if !f.loseResponse && !f.hangAfterWrite {
		return nil
	}
	if f.loseResponse {
		c.breakConnection(ctx)
	}
	f.hanging = f.hangAfterWrite
	f.loseResponse, f.hangAfterWrite = false, false
	return problem.Errorf(problem.OutcomeUnknown, "in-memory cluster is simulating a lost response")
}

// breakConnection closes the connection on which the request of ctx has arrived.
func (c *Cluster) breakConnection(ctx context.Context) {
	conn := web.ConnOf(ctx)
	if conn == nil && c.grpcConn != nil {
		conn = c.grpcConn(ctx)
	}
	if conn != nil {
		_ = conn.Close() // The client may have closed it already.
	}
}
