package understudytest

import (
	"context"
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/transport/httpx"
)

// failoverDelay approximates how long a real cluster is without a primary after a crash.
const failoverDelay = 100 * time.Millisecond

// faults holds the faults injected by a test. It is guarded by Cluster.mu.
type faults struct {
	failoverUntil  time.Time // when the latest failover completes
	hung           bool
	loseResponse   bool // applies to the next write
	hangAfterWrite bool // applies to the next write
}

// Failover simulates a crash by promoting the other node to primary of all maps. It returns immediately. Requests are
// delayed by 100 ms and then succeed, and watches resume. As in a real cluster, keys with a TTL expire on time.
// Renewed leases restart, and other leases continue counting down but lose a few seconds of elapsed time.
func (c *Cluster) Failover() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.epoch++
	c.faults.failoverUntil = time.Now().Add(failoverDelay)
	for _, m := range c.maps {
		m.TakeOver(c.primary())
	}
	c.changed.Broadcast()
}

// Hang leaves the cluster without a primary until [Cluster.Resume] is called. In the meantime, no writes are applied
// and leases do not run. The TTLs of keys do run, and keys that are due are deleted after Resume. Requests block, and
// fail with code no_primary when the client's RequestTimeout expires or their context is done. Established watches
// continue after Resume.
//
// Stale and session reads over HTTP are still served, as they would be by a standby. The same reads from the Go client
// block, because it queries only the primary.
func (c *Cluster) Hang() { c.setFaults(func(f *faults) { f.hung = true }) }

// LoseResponse makes the cluster apply the next write and then close the connection without responding. The Go client
// retries the write and receives the deduplicated response. HTTP clients see a broken connection.
func (c *Cluster) LoseResponse() { c.setFaults(func(f *faults) { f.loseResponse = true }) }

// HangAfterWrite makes the cluster apply the next write and then hang, as with [Cluster.Hang], without responding. The
// write fails with [understudy.ErrOutcomeUnknown] unless [Cluster.Resume] is called before it times out.
func (c *Cluster) HangAfterWrite() { c.setFaults(func(f *faults) { f.hangAfterWrite = true }) }

// Resume ends a hang, and disarms any [Cluster.LoseResponse] or [Cluster.HangAfterWrite] not yet triggered by a write.
func (c *Cluster) Resume() {
	c.setFaults(func(f *faults) { *f = faults{failoverUntil: f.failoverUntil} })
}

func (c *Cluster) setFaults(change func(*faults)) {
	c.mu.Lock()
	defer c.mu.Unlock()
	change(&c.faults)
}

// check returns the error that requests should currently fail with, or nil if the cluster is available.
func (f *faults) check() error {
	switch {
	case f.hung:
		return problem.RetryLater(problem.NoPrimary, "in-memory cluster is simulating a hang")
	case time.Now().Before(f.failoverUntil):
		return problem.RetryLater(problem.NotPrimary, "in-memory cluster is failing over")
	}
	return nil
}

// afterWrite triggers any armed write faults once the write associated with ctx has been applied. It returns an error
// if the response must be suppressed. The caller must hold mu.
func (c *Cluster) afterWrite(ctx context.Context) error {
	f := &c.faults
	if !f.loseResponse && !f.hangAfterWrite {
		return nil
	}
	if conn := httpx.ConnFromContext(ctx); f.loseResponse && conn != nil {
		_ = conn.Close() // The client may have closed it already.
	}
	f.hung = f.hangAfterWrite
	f.loseResponse, f.hangAfterWrite = false, false
	return problem.Errorf(problem.OutcomeUnknown, "in-memory cluster is simulating a lost response")
}
