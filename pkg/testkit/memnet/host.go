package memnet

import (
	"cmp"
	"context"
	"fmt"
	"net"
	"os"
	"syscall"
	"time"
)

// backlog is the maximum number of connections awaiting Accept. Further dials block.
const backlog = 128

// Host is a process on the network. After [Net.Crash], all of its calls fail with [net.ErrClosed].
type Host struct {
	net       *Net
	name      string
	listeners map[string]*listener // keyed by port
	dead      bool
	frozen    bool
	changed   signal // wakes blocked dials
}

// Name returns the host's name.
func (h *Host) Name() string { return h.name }

// Listen listens on "name:port", where name must be the host's own. Port 0 selects a free port. It returns EADDRINUSE
// if the port is in use.
func (h *Host) Listen(ctx context.Context, address string) (net.Listener, error) {
	fail := func(err error) (net.Listener, error) {
		return nil, &net.OpError{Op: "listen", Net: "tcp", Addr: Addr(address), Err: err}
	}
	name, port, err := net.SplitHostPort(address)
	if err != nil {
		return fail(err)
	}
	if err := ctx.Err(); err != nil {
		return fail(err)
	}
	h.net.mu.Lock()
	defer h.net.mu.Unlock()
	if port == "0" {
		port = h.net.nextPort()
	}
	switch {
	case h.dead:
		return fail(net.ErrClosed)
	case name != h.name:
		return fail(os.NewSyscallError("bind", syscall.EADDRNOTAVAIL))
	case h.listeners[port] != nil:
		return fail(os.NewSyscallError("bind", syscall.EADDRINUSE))
	}
	l := &listener{host: h, port: port}
	h.listeners[port] = l
	return l, nil
}

// Dial connects to "name:port". It blocks, until ctx is done, while either direction is cut, this host is frozen, or
// the target is powered off or has a full backlog. It returns ECONNREFUSED if nothing is listening on the port.
func (h *Host) Dial(ctx context.Context, network, address string) (net.Conn, error) {
	c, err := h.dial(ctx, network, address)
	if err != nil {
		return nil, &net.OpError{Op: "dial", Net: network, Addr: Addr(address), Err: err}
	}
	return c, nil
}

func (h *Host) dial(ctx context.Context, network, address string) (*conn, error) {
	n := h.net
	n.mu.Lock()
	defer n.mu.Unlock()
	name, port, err := net.SplitHostPort(cmp.Or(n.aliases[address], address))
	if err != nil {
		return nil, err
	}
	if network != "tcp" && network != "tcp4" && network != "tcp6" {
		return nil, net.UnknownNetworkError(network)
	}
	for _, route := range []path{{h.name, name}, {name, h.name}} {
		if err := h.awaitHandshake(ctx, route, name); err != nil {
			return nil, err
		}
	}
	return h.enqueue(ctx, name, port)
}

// awaitHandshake waits for one segment of the handshake with target to traverse route. This takes the link's delay, and
// blocks while the path is cut, this host is frozen or the target is powered off.
func (h *Host) awaitHandshake(ctx context.Context, route path, target string) error {
	l := h.net.link(route.from, route.to)
	arrival := time.Now().Add(l.skew + l.transitTime(h.net.rng))
	for {
		switch {
		case ctx.Err() != nil:
			return ctx.Err()
		case h.dead:
			return net.ErrClosed
		case l.cut || h.frozen || h.net.poweredOff[target] != nil:
			h.net.await(&h.changed, time.Time{}, ctx.Done())
		case time.Now().Before(arrival):
			h.net.await(&h.changed, arrival, ctx.Done())
		default:
			return nil
		}
	}
}

// enqueue creates a connection, adds it to the target listener's backlog and returns the local endpoint. It simulates
// the target's kernel, so it succeeds even while the target is frozen.
func (h *Host) enqueue(ctx context.Context, name, port string) (*conn, error) {
	for {
		target := h.net.hosts[name]
		var l *listener
		if target != nil {
			l = target.listeners[port]
		}
		switch {
		case ctx.Err() != nil:
			return nil, ctx.Err()
		case h.dead:
			return nil, net.ErrClosed
		case h.net.poweredOff[name] != nil, h.net.filtered[name] && name != h.name, h.net.link(h.name, name).filtered:
			h.net.await(&h.changed, time.Time{}, ctx.Done())
			continue
		case l == nil:
			return nil, os.NewSyscallError("connect", syscall.ECONNREFUSED)
		case len(l.queue) < backlog:
			local := Addr(h.name + ":" + h.net.nextPort())
			p := h.net.newPair(h, target, local, l.address())
			l.queue = append(l.queue, p.ends[1])
			l.changed.broadcast() // Wake a waiting Accept.
			return p.ends[0], nil
		}
		h.net.await(&l.changed, time.Time{}, ctx.Done())
	}
}

// listener implements [net.Listener].
type listener struct {
	host    *Host
	port    string
	queue   []*conn // backlog of connections not yet accepted
	closed  bool
	changed signal
}

func (l *listener) address() Addr { return Addr(net.JoinHostPort(l.host.name, l.port)) }

// Addr implements [net.Listener].
func (l *listener) Addr() net.Addr { return l.address() }

// Accept implements [net.Listener].
func (l *listener) Accept() (net.Conn, error) {
	l.host.net.mu.Lock()
	defer l.host.net.mu.Unlock()
	for {
		switch {
		case l.closed:
			return nil, &net.OpError{Op: "accept", Net: "tcp", Addr: l.address(), Err: net.ErrClosed}
		case len(l.queue) > 0 && !l.host.frozen:
			c := l.queue[0]
			l.queue = l.queue[1:]
			l.changed.broadcast() // A dial may be waiting for space in the backlog.
			return c, nil
		}
		l.host.net.await(&l.changed, time.Time{}, nil)
	}
}

// Close implements [net.Listener]. Connections still in the backlog are reset.
func (l *listener) Close() error {
	l.host.net.mu.Lock()
	defer l.host.net.mu.Unlock()
	if l.closed {
		return fmt.Errorf("close %s: %w", l.address(), net.ErrClosed)
	}
	l.close()
	return nil
}

func (l *listener) close() {
	l.closed = true
	if l.host.listeners[l.port] == l {
		delete(l.host.listeners, l.port)
	}
	for _, c := range l.queue {
		c.resetOnClose = true
		c.closeLocked()
	}
	l.queue = nil
	l.changed.broadcast()
}
