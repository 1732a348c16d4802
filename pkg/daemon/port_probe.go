package daemon

import (
	"context"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/wake"
)

// PortProbeInterval is how often a [PortProbe] checks an address that works. One that fails is checked every second.
const PortProbeInterval = 10 * time.Second

// PortProbe finds the addresses that accept no new connections. Established ones outlive a firewall, so its effect would
// otherwise show only at the next restart. It is safe for concurrent use.
//
// It only opens and closes a TCP connection, as a load balancer does. The TLS handshake of [Network.CanReach] would cost
// over ten times the traffic.
type PortProbe struct {
	network   Network
	addresses func() []string
	failing   atomic.Pointer[[]string]
}

// NewPortProbe returns a probe of whatever addresses returns in each round. Call [PortProbe.Run] to start it.
func NewPortProbe(n Network, addresses func() []string) *PortProbe {
	p := &PortProbe{network: n, addresses: addresses}
	p.failing.Store(new([]string))
	return p
}

// Failing returns the addresses whose last [protocol.UnreachableAfter] checks have failed, whether or not a process is
// running there. The caller must not modify the result.
func (p *PortProbe) Failing() []string { return *p.failing.Load() }

// Run probes until ctx is done. It always returns nil.
func (p *PortProbe) Run(ctx context.Context) error {
	failures := map[string]int{}
	var fullRoundAt time.Time

	for wake.Sleep(ctx, wake.Until(time.Second)) == nil {
		addresses := slices.Clone(p.addresses())
		if time.Since(fullRoundAt).Round(time.Second) < PortProbeInterval {
			addresses = slices.DeleteFunc(addresses, func(address string) bool { return failures[address] == 0 })
		} else if len(addresses) > 0 {
			fullRoundAt = time.Now()
		}

		var failing []string
		next := map[string]int{}
		for _, address := range p.failedAmong(ctx, addresses) {
			next[address] = failures[address] + 1
			if next[address] >= protocol.UnreachableAfter {
				failing = append(failing, address)
			}
		}
		failures = next
		p.failing.Store(&failing)
	}
	return nil
}

// failedAmong checks the addresses concurrently, and returns those that fail, in the same order.
func (p *PortProbe) failedAmong(ctx context.Context, addresses []string) (failed []string) {
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()

	connected := make([]bool, len(addresses))
	var wg sync.WaitGroup
	for i, address := range addresses {
		wg.Go(func() {
			if conn, err := p.network.dialTCP(ctx, "tcp", address); err == nil {
				connected[i] = true
				_ = conn.Close()
			}
		})
	}
	wg.Wait()

	for i, address := range addresses {
		if !connected[i] {
			failed = append(failed, address)
		}
	}
	return failed
}
