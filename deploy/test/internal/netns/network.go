// Package netns gives each process of a test its own network namespace, connected to a switch that the test
// controls. The switch forwards the packets of the kernel's real TCP. A test can cut, drop, delay, duplicate and
// reorder them, separately in each direction.
//
// The switch of a [Network] is this process: it reads and writes packets through one TUN device for each host. So
// it needs no traffic control, no packet filter and no other program. The namespaces and devices disappear with
// their last open file, however the process ends. [Ethernet] is a simpler network for tests that need ARP. Read
// network.go first.
package netns

import (
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net/netip"
	"sync"
	"time"
)

// Client is the name of the host on which the test process itself runs.
const Client = "client"

// Link is what one direction between two hosts does to packets. The zero Link
// passes them on at once.
type Link struct {
	Cut       bool // nothing arrives
	Loss      float64
	Duplicate float64 // of what arrives
	// Reorder is the part that overtakes what is delayed.
	Reorder float64
	Delay   time.Duration
	// Rate is in bytes a second; 0: no limit. Packets that would wait for maxQueued are dropped.
	Rate int
}

// Traffic counts the packets of one direction between two hosts.
type Traffic struct {
	Delivered int // copies included
	Dropped   int
}

// Network is a switch with its cables. Its methods may be called concurrently,
// but for Add and Close.
type Network struct {
	chance  func() float64 // from 0 up to 1
	subnet  netip.Prefix
	delayed *schedule
	work    sync.WaitGroup // the readers of the cables

	mu         sync.Mutex // guards the fields below
	hosts      map[netip.Addr]*Host
	names      map[string]*Host
	directions map[direction]*state
}

// direction is one direction between two hosts.
type direction struct{ from, to string }

// state is what is known of one direction.
type state struct {
	busy    time.Time // until when a link with a rate sends
	link    Link
	traffic Traffic
	// newFlows are the connections begun since the others were abandoned; nil: none
	// was.
	newFlows map[flow]bool
}

// Host is a machine on a network.
type Host struct {
	name    string
	address netip.Addr
	tun     io.ReadWriteCloser
	machine *machine // nil in tests of the switch
}

// Address returns the host's IP address.
func (h *Host) Address() string { return h.address.String() }

func newNetwork() *Network {
	return &Network{
		chance: rand.Float64, delayed: newSchedule(),
		hosts: map[netip.Addr]*Host{}, names: map[string]*Host{}, directions: map[direction]*state{},
	}
}

// plug connects a host and carries what it sends until Close.
func (n *Network) plug(h *Host) error {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.names[h.name] != nil {
		return fmt.Errorf("there is a host %s already", h.name)
	}
	n.names[h.name], n.hosts[h.address] = h, h
	n.work.Go(func() { n.readLoop(h) })
	return nil
}

// readLoop takes what a host sends to its receivers until the cable is closed.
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

// Set says what the direction from one host to another does from now on.
func (n *Network) Set(from, to string, l Link) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.direction(from, to).link = l
}

// Both sets both directions between two hosts.
func (n *Network) Both(a, b string, l Link) {
	n.Set(a, b, l)
	n.Set(b, a, l)
}

// Abandon drops all further packets of the current connections between two hosts, like a firewall that has lost its
// state. New connections work.
func (n *Network) Abandon(a, b string) {
	n.mu.Lock()
	defer n.mu.Unlock()
	newFlows := map[flow]bool{} // one for both directions
	n.direction(a, b).newFlows, n.direction(b, a).newFlows = newFlows, newFlows
}

// Heal makes all links plain again. Connections that were abandoned stay so.
func (n *Network) Heal() {
	n.mu.Lock()
	defer n.mu.Unlock()
	for _, s := range n.directions {
		s.link = Link{}
	}
}

// Traffic tells what went from one host to another so far.
func (n *Network) Traffic(from, to string) Traffic {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.direction(from, to).traffic
}

// direction returns the state of a direction. mu is held. A name that is no host's is
// a mistake of the test.
func (n *Network) direction(from, to string) *state {
	if n.names[from] == nil || n.names[to] == nil || from == to {
		panic(fmt.Sprintf("netns: there is no way from %q to %q", from, to))
	}
	w := direction{from, to}
	if n.directions[w] == nil {
		n.directions[w] = &state{}
	}
	return n.directions[w]
}

// Close pulls all cables. The processes on the hosts must have ended.
func (n *Network) Close() error {
	n.delayed.close()
	n.mu.Lock()
	var errs []error
	for _, h := range n.names {
		errs = append(errs, h.tun.Close(), h.machine.close())
	}
	n.mu.Unlock()
	n.work.Wait()
	return errors.Join(errs...)
}
