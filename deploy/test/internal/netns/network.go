// Package netns gives each process of a test its own network namespace, connected to a switch that the test controls.
// The switch forwards the packets of the kernel's real TCP stack, and can block, drop, delay, duplicate and reorder
// them independently in each direction.
//
// The switch of a [Network] runs in the test process, which reads and writes packets through one TUN device per host.
// It therefore needs no traffic control, packet filter or external program. The namespaces and devices disappear when
// their last file descriptor is closed, however the process exits. [Ethernet] is a simpler network for tests that need
// ARP. Start with network.go.
package netns

import (
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"net/netip"
	"sync"
	"time"
)

// Client is the name of the host on which the test process itself runs.
const Client = "client"

// Link describes the faults in one direction between two hosts. The zero value delivers all packets immediately.
type Link struct {
	Cut       bool // drop all packets
	Loss      float64
	Duplicate float64 // fraction of delivered packets
	// Reorder is the fraction of packets that skip the delay.
	Reorder float64
	Delay   time.Duration
	// Rate is the bandwidth in bytes per second, or 0 for no limit. Packets that would be queued for maxQueueDelay are
	// dropped.
	Rate int
}

// Traffic counts the packets of one direction between two hosts.
type Traffic struct {
	Delivered int // including duplicates
	Dropped   int
}

// Network is a switch and its hosts. Its methods are safe for concurrent use, except for Add and Close.
type Network struct {
	random  func() float64 // returns a number in [0, 1)
	subnet  netip.Prefix
	delayed *schedule
	wg      sync.WaitGroup // readLoop goroutines

	mu         sync.Mutex // guards the fields below
	hosts      map[netip.Addr]*Host
	names      map[string]*Host
	directions map[direction]*linkState
}

// direction is an ordered pair of hosts.
type direction struct{ from, to string }

// linkState is the state of one direction.
type linkState struct {
	busyUntil time.Time // when a rate-limited link becomes idle
	link      Link
	traffic   Traffic
	// newFlows holds the connections opened since Abandon was called, or is nil if it never was.
	newFlows map[flow]bool
}

// Host is a machine on a network.
type Host struct {
	name    string
	address netip.Addr
	tun     io.ReadWriteCloser
	machine *machine // nil in the switch's unit tests
}

// Address returns the host's IP address.
func (h *Host) Address() string { return h.address.String() }

// Dial connects from the host. address must contain an IP address, because a name may be dialed on another thread.
func (h *Host) Dial(ctx context.Context, network, address string) (conn net.Conn, err error) {
	err = h.enter(func() error {
		conn, err = new(net.Dialer).DialContext(ctx, network, address)
		return err
	})
	return conn, err
}

func newNetwork() *Network {
	return &Network{
		random: rand.Float64, delayed: newSchedule(),
		hosts: map[netip.Addr]*Host{}, names: map[string]*Host{}, directions: map[direction]*linkState{},
	}
}

// attach connects a host and forwards its packets until Close is called.
func (n *Network) attach(h *Host) error {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.names[h.name] != nil {
		return fmt.Errorf("host %s already exists", h.name)
	}
	n.names[h.name], n.hosts[h.address] = h, h
	n.wg.Go(func() { n.readLoop(h) })
	return nil
}

// readLoop forwards a host's packets until its device is closed.
func (n *Network) readLoop(from *Host) {
	buf := make([]byte, maxPacket)
	for {
		size, err := from.tun.Read(buf)
		if err != nil {
			return
		}
		n.forward(from, buf[:size])
	}
}

// UsePreciseDelays avoids Go's timers, which can be a millisecond late. All delayed links must then have the same delay,
// because a new packet no longer interrupts the wait for the previous one.
func (n *Network) UsePreciseDelays() { n.delayed.isPrecise.Store(true) }

// Set configures the link from one host to another.
func (n *Network) Set(from, to string, l Link) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.direction(from, to).link = l
}

// SetBoth sets both directions between two hosts.
func (n *Network) SetBoth(a, b string, l Link) {
	n.Set(a, b, l)
	n.Set(b, a, l)
}

// Abandon drops all further packets of the current connections between two hosts, like a firewall that has lost its
// state. New connections work.
func (n *Network) Abandon(a, b string) {
	n.mu.Lock()
	defer n.mu.Unlock()
	newFlows := map[flow]bool{} // shared by both directions
	n.direction(a, b).newFlows, n.direction(b, a).newFlows = newFlows, newFlows
}

// Heal removes all faults from all links. Abandoned connections stay abandoned.
func (n *Network) Heal() {
	n.mu.Lock()
	defer n.mu.Unlock()
	for _, s := range n.directions {
		s.link = Link{}
	}
}

// Traffic returns the packet counts from one host to another.
func (n *Network) Traffic(from, to string) Traffic {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.direction(from, to).traffic
}

// direction returns the state of one direction, and panics if a host is unknown. The caller must hold mu.
func (n *Network) direction(from, to string) *linkState {
	if n.names[from] == nil || n.names[to] == nil || from == to {
		panic(fmt.Sprintf("netns: no link from %q to %q", from, to))
	}
	dir := direction{from, to}
	if n.directions[dir] == nil {
		n.directions[dir] = &linkState{}
	}
	return n.directions[dir]
}

// Close closes all devices. All processes on the hosts must have exited.
func (n *Network) Close() error {
	n.delayed.close()
	n.mu.Lock()
	var errs []error
	for _, h := range n.names {
		errs = append(errs, h.tun.Close(), h.machine.close())
	}
	n.mu.Unlock()
	n.wg.Wait()
	return errors.Join(errs...)
}
