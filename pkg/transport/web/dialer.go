package web

import (
	"context"
	"net"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"time"
)

const (
	// resolverPatience is how long Dial waits for the resolver if it knows earlier addresses. It is
	// short compared to the interval between two probes.
	resolverPatience = 20 * time.Millisecond
	// lookupTimeout bounds a lookup.
	lookupTimeout = 5 * time.Second
	// freshFor is how long [Dialer.Learn] considers a name as known.
	freshFor = time.Minute
	// maxNames bounds the number of remembered names. A cluster has only a few.
	maxNames = 4096
)

// Lookup returns the addresses of a host: at least one, or an error.
type Lookup func(ctx context.Context, host string) ([]string, error)

// Dial connects to an address, like [net.Dialer.DialContext].
type Dial func(ctx context.Context, network, address string) (net.Conn, error)

// Dialer connects to hosts by name, even while the resolver fails or is slow. It remembers the
// addresses of every name, so that a failover does not depend on a resolver. It is
// safe for concurrent use.
type Dialer struct {
	lookup Lookup
	dial   Dial

	mu    sync.Mutex // guards the fields below, and what names point to
	names map[string]*hostState
}

// hostState is the state of a host name.
type hostState struct {
	learnt    bool          // by Learn
	addresses []string      // of the last successful lookup; the last one that accepted a connection is first
	err       error         // of the last lookup
	asked     time.Time     // start of the last lookup
	answered  chan struct{} // closed when the current lookup ends; nil if there is none
}

// NewDialer returns a dialer that resolves names by lookup and connects by dial.
func NewDialer(lookup Lookup, dial Dial) *Dialer {
	return &Dialer{lookup: lookup, dial: dial, names: map[string]*hostState{}}
}

// TCPDialer returns a dialer for the machine's resolver and network.
func TCPDialer() *Dialer {
	return NewDialer(net.DefaultResolver.LookupHost, new(net.Dialer).DialContext)
}

// Dial connects to "host:port" within ctx. Like [net.Dialer.DialContext], it returns a
// [*net.OpError] with the operation "dial" if there is no connection.
func (d *Dialer) Dial(ctx context.Context, network, address string) (net.Conn, error) {
	host, ok := hostName(address)
	if !ok {
		return d.dial(ctx, network, address)
	}
	port := address[strings.LastIndexByte(address, ':')+1:]
	addresses, err := d.resolve(ctx, host)
	if err != nil {
		return nil, &net.OpError{Op: "dial", Net: network, Err: err}
	}
	var first error
	for i, a := range addresses {
		conn, err := d.attempt(ctx, network, net.JoinHostPort(a, port), len(addresses)-i)
		if err == nil {
			d.reached(host, a)
			return conn, nil
		}
		if first == nil {
			first = err
		}
	}
	return nil, first
}

// Learn resolves the host of an address, unless that was done within the last minute. A later
// Dial then does not depend on the resolver. Learn does not block.
func (d *Dialer) Learn(address string) {
	host, named := hostName(address)
	if host == "" {
		return
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	n := d.names[host]
	switch {
	case !named:
		n = d.add(host)
		n.addresses = []string{host}
	case n == nil || n.err != nil || time.Since(n.asked) >= freshFor:
		n = d.ask(host)
	}
	n.learnt = true
}

// Known returns true for the address of a host that Learn was called for.
func (d *Dialer) Known(address string) bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	for _, n := range d.names {
		if n.learnt && slices.Contains(n.addresses, address) {
			return true
		}
	}
	return false
}

// hostName returns the host of an address, and false if it is an IP address or empty.
func hostName(address string) (host string, named bool) {
	host, _, err := net.SplitHostPort(address)
	if err != nil || host == "" {
		return "", false
	}
	_, noIP := netip.ParseAddr(host)
	return host, noIP != nil
}

// attempt connects to one of several addresses, within its share of the remaining time.
func (d *Dialer) attempt(ctx context.Context, network, address string, left int) (net.Conn, error) {
	if deadline, ok := ctx.Deadline(); ok && left > 1 {
		share, cancel := context.WithTimeout(ctx, time.Until(deadline)/time.Duration(left))
		defer cancel()
		ctx = share
	}
	return d.dial(ctx, network, address)
}

// resolve returns the addresses of a host: the current ones or, if the resolver fails or is
// slow, the earlier ones.
func (d *Dialer) resolve(ctx context.Context, host string) ([]string, error) {
	d.mu.Lock()
	n := d.ask(host)
	answered, known, wait := n.answered, len(n.addresses) > 0, resolverPatience-time.Since(n.asked)
	d.mu.Unlock()
	var late <-chan time.Time // nil, which never fires, if there are no earlier addresses
	if known {
		timer := time.NewTimer(wait)
		defer timer.Stop()
		late = timer.C
	}
	select {
	case <-answered:
	case <-late:
	case <-ctx.Done():
		return nil, ctx.Err()
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	if len(n.addresses) == 0 {
		return nil, n.err
	}
	return slices.Clone(n.addresses), nil
}

// ask starts a lookup, unless one is already running. d.mu is held.
func (d *Dialer) ask(host string) *hostState {
	n := d.add(host)
	if n.answered == nil {
		n.asked, n.answered = time.Now(), make(chan struct{})
		go d.lookUp(host, n) // ends within lookupTimeout
	}
	return n
}

// add returns the state of a host. d.mu is held.
func (d *Dialer) add(host string) *hostState {
	n := d.names[host]
	if n == nil {
		if len(d.names) >= maxNames {
			clear(d.names)
		}
		n = &hostState{}
		d.names[host] = n
	}
	return n
}

// lookUp runs a lookup and stores the result. It continues after the caller of Dial has given
// up: the next caller can use it.
func (d *Dialer) lookUp(host string, n *hostState) {
	ctx, cancel := context.WithTimeout(context.Background(), lookupTimeout)
	defer cancel()
	addresses, err := d.lookup(ctx, host)
	d.mu.Lock()
	defer d.mu.Unlock()
	if n.err = err; err == nil {
		last := ""
		if len(n.addresses) > 0 {
			last = n.addresses[0]
		}
		n.addresses = addresses
		n.prefer(last)
	}
	close(n.answered)
	n.answered = nil
}

// reached records which address accepted a connection, so that it is tried first.
func (d *Dialer) reached(host, address string) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if n := d.names[host]; n != nil {
		n.prefer(address)
	}
}

// prefer moves an address to the front, if the host has it.
func (n *hostState) prefer(address string) {
	if i := slices.Index(n.addresses, address); i > 0 {
		n.addresses = slices.Concat([]string{address}, n.addresses[:i], n.addresses[i+1:])
	}
}
