package framework

import (
	"time"
)

// How long after its deadline a linearizable read may return a key.
const (
	// OnTime covers only rounding to milliseconds, because links have no delay unless a test sets one.
	OnTime = 5 * time.Millisecond
	// MaxUsualLateness applies unless a lagging standby was promoted or all replicas were stopped.
	MaxUsualLateness = 100 * time.Millisecond
	// MaxLateness applies after one of those events.
	MaxLateness = 2 * time.Second
)

const (
	// Year is a TTL or a clock step that dwarfs any test.
	Year = 365 * 24 * time.Hour
	// DeadlinePrefix is the prefix of the keys that expire during a test.
	DeadlinePrefix = "expiring/"
)

// ExpiringKey is a key with a TTL. Its client knows only that the TTL started between the request and the response, so
// the deadline is between earliest and latest.
type ExpiringKey struct {
	Name             string
	Earliest, Latest time.Time
}

// Shifted returns k with its deadline moved by d.
func (k ExpiringKey) Shifted(d time.Duration) ExpiringKey {
	return ExpiringKey{k.Name, k.Earliest.Add(d), k.Latest.Add(d)}
}

// CauseOutage cuts the power of all nodes for d. It calls beforeStart, unless that is nil, just before they return.
func (c *Cluster) CauseOutage(d time.Duration, beforeStart func()) {
	c.T.Helper()
	for _, name := range c.Nodes.Names() {
		c.Nodes.PowerOff(name)
	}
	epoch := c.MapStatus().Epoch
	time.Sleep(d)

	if beforeStart != nil {
		beforeStart()
	}
	for _, name := range c.Nodes.Names() {
		c.Nodes.Start(name)
	}
	c.Eventually("a new epoch begins", func() bool { return c.MapStatus().Epoch > epoch })
	c.WaitReplicas()
}
