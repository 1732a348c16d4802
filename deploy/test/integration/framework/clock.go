package framework

import (
	"sync"
	"time"

	"understudy.example/pkg/testkit/memshm"
)

// MachineClock is the wall clock and the uptime of a node's machine. Both follow the bubble's clock until a test
// disturbs them. Running timers are never affected. It is safe for concurrent use.
type MachineClock struct {
	memory *memshm.Memory // processes share it if they share the uptime

	mu        sync.Mutex // guards the fields below
	wallError time.Duration
	// The uptime was baseUptime at baseTime, and has since gained drift seconds per second.
	baseUptime time.Duration
	baseTime   time.Time
	drift      float64
}

// Clock returns the clocks of a host, which outlive its processes. Only the goroutine that starts nodes may call it.
func (c *Cluster) Clock(host string) *MachineClock {
	if c.clocks[host] == nil {
		// Heartbeats are aligned to the wall clock, so they would coincide however the processes were started.
		c.clocks[host] = &MachineClock{memory: new(memshm.Memory), baseTime: time.Now(), wallError: c.skew.Offset("clock of " + host)}
	}
	return c.clocks[host]
}

// StepWallClocks steps the wall clock of every node.
func (c *Cluster) StepWallClocks(d time.Duration) {
	c.Logs.LogAction("all wall clocks are stepped by " + d.String())
	for _, name := range c.Nodes.Names() {
		c.Clock(name).Step(d)
	}
}

func (m *MachineClock) wall() time.Time {
	m.mu.Lock()
	defer m.mu.Unlock()
	return time.Now().Add(m.wallError)
}

func (m *MachineClock) uptime() time.Duration {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.uptimeLocked()
}

func (m *MachineClock) uptimeLocked() time.Duration {
	elapsed := time.Since(m.baseTime)
	return m.baseUptime + elapsed + time.Duration(m.drift*float64(elapsed))
}

// Step moves only the wall clock.
func (m *MachineClock) Step(d time.Duration) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.wallError += d
}

// SetDrift makes the uptime run fast by the given fraction, or slow if it is negative.
func (m *MachineClock) SetDrift(drift float64) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.baseUptime, m.baseTime = m.uptimeLocked(), time.Now()
	m.drift = drift
}

// Suspend has the effect that a process observes after its machine was suspended for d: both clocks have advanced, but
// its timers have not.
func (m *MachineClock) Suspend(d time.Duration) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.wallError += d
	m.baseUptime += d
}

// SharedMemory returns the shared memory of the processes that use this clock.
func (m *MachineClock) SharedMemory() *memshm.Memory { return m.memory }
