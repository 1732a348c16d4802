// Package dialer resolves host names and connects to them, even while the resolver fails or is slow.
//
// A failover needs new connections, and the fault that caused it may have hit the resolver too. So a
// [Dialer] remembers the addresses of every name. A cache with a lifetime would not do: it would
// connect to an old address after a host has moved, and have none once the entry has expired.
// Instead, every dial asks the resolver, and uses the remembered addresses if the lookup fails or
// takes more than a moment. The lookup goes on in the background, and the next dial has its result.
package dialer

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
	// fallbackDelay is how long Dial waits for the resolver if it knows earlier addresses. It is
	// short compared to the interval between two probes.
	fallbackDelay = 20 * time.Millisecond
	// lookupTimeout bounds a lookup.
	lookupTimeout = 5 * time.Second
	// freshFor is how long [Dialer.Learn] considers a name as known.
	freshFor = time.Minute
	// maxNames bounds the number of remembered names. A cluster has only a few.
	maxNames = 4096
)

// LookupFunc returns the addresses of a host: at least one, or an error.
type LookupFunc func(ctx context.Context, host string) ([]string, error)

// DialFunc connects to an address, like [net.Dialer.DialContext].
type DialFunc func(ctx context.Context, network, address string) (net.Conn, error)

// Dialer connects to hosts by name, and remembers their addresses. It is safe for concurrent use.
type Dialer struct {
	lookup LookupFunc
	dial   DialFunc

	mu    sync.Mutex // guards the fields below, and what names point to
	names map[string]*hostState
}

// hostState is the state of a host name.
type hostState struct {
	learned   bool          // Learn was called for the host
	addresses []string      // of the last successful lookup; the last one that accepted a connection is first
	err       error         // of the last lookup
	started   time.Time     // start of the last lookup
	done      chan struct{} // closed when the current lookup ends; nil if there is none
}

// New returns a dialer that resolves names by lookup and connects by dial.
func New(lookup LookupFunc, dial DialFunc) *Dialer {
	return &Dialer{lookup: lookup, dial: dial, names: map[string]*hostState{}}
}

// TCP returns a dialer for the machine's resolver and network.
func TCP() *Dialer {
	return New(net.DefaultResolver.LookupHost, new(net.Dialer).DialContext)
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
	var firstErr error
	for i, a := range addresses {
		conn, err := d.attempt(ctx, network, net.JoinHostPort(a, port), len(addresses)-i)
		if err == nil {
			d.markReached(host, a)
			return conn, nil
		}
		if firstErr == nil {
			firstErr = err
		}
	}
	return nil, firstErr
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
	h := d.names[host]
	switch {
	case !named:
		h = d.state(host)
		h.addresses = []string{host}
	case h == nil || h.err != nil || time.Since(h.started) >= freshFor:
		h = d.startLookup(host)
	}
	h.learned = true
}

// Known returns true for the address of a host that Learn was called for.
func (d *Dialer) Known(address string) bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	for _, h := range d.names {
		if h.learned && slices.Contains(h.addresses, address) {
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
	_, err = netip.ParseAddr(host)
	return host, err != nil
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
	h := d.startLookup(host)
	done, known := h.done, len(h.addresses) > 0
	wait := fallbackDelay - time.Since(h.started)
	d.mu.Unlock()
	var late <-chan time.Time // nil, which never fires, if there are no earlier addresses
	if known {
		timer := time.NewTimer(wait)
		defer timer.Stop()
		late = timer.C
	}
	select {
	case <-done:
	case <-late:
	case <-ctx.Done():
		return nil, ctx.Err()
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	if len(h.addresses) == 0 {
		return nil, h.err
	}
	return slices.Clone(h.addresses), nil
}

// startLookup starts a lookup, unless one is already running. d.mu is held.
func (d *Dialer) startLookup(host string) *hostState {
	h := d.state(host)
	if h.done == nil {
		h.started, h.done = time.Now(), make(chan struct{})
		go d.runLookup(host, h) // ends within lookupTimeout
	}
	return h
}

// state returns the state of a host, and creates it if there is none. d.mu is held.
func (d *Dialer) state(host string) *hostState {
	h := d.names[host]
	if h == nil {
		if len(d.names) >= maxNames {
			clear(d.names)
		}
		h = &hostState{}
		d.names[host] = h
	}
	return h
}

// runLookup runs a lookup and stores the result. It continues after the caller of Dial has given
// up: the next caller can use it.
func (d *Dialer) runLookup(host string, h *hostState) {
	ctx, cancel := context.WithTimeout(context.Background(), lookupTimeout)
	defer cancel()
	addresses, err := d.lookup(ctx, host)
	d.mu.Lock()
	defer d.mu.Unlock()
	h.err = err
	if err == nil {
		last := ""
		if len(h.addresses) > 0 {
			last = h.addresses[0]
		}
		h.addresses = addresses
		h.prefer(last)
	}
	close(h.done)
	h.done = nil
}

// markReached records which address accepted a connection, so that it is tried first.
func (d *Dialer) markReached(host, address string) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if h := d.names[host]; h != nil {
		h.prefer(address)
	}
}

// prefer moves an address to the front, if the host has it.
func (h *hostState) prefer(address string) {
	if i := slices.Index(h.addresses, address); i > 0 {
		h.addresses = slices.Concat([]string{address}, h.addresses[:i], h.addresses[i+1:])
	}
}
