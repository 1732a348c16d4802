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

// backlog bounds the connections that wait for Accept. Further dials wait.
const backlog = 128

// Host is one process on the network. After [Net.Crash] all its calls fail with
// [net.ErrClosed].
type Host struct {
	net       *Net
	name      string
	listeners map[string]*listener // by port
	dead      bool
	frozen    bool
	changed   signal // wakes its dials
}

// Name returns the host's name.
func (h *Host) Name() string { return h.name }

// Listen opens a listener on "name:port" with this host's name. Port 0 selects a free
// port. If the port is in use, the error is EADDRINUSE.
func (h *Host) Listen(ctx context.Context, address string) (net.Listener, error) {
	fail := func(err error) (net.Listener, error) {
		return nil, &net.OpError{Op: "listen", Net: "tcp", Addr: Addr(address), Err: err}
	}
	name, port, err := net.SplitHostPort(address)
	if err == nil {
		err = ctx.Err()
	}
	if err != nil {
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

// Dial connects to "name:port". It waits until ctx ends while a direction is cut, this
// host is frozen, or the other side has no power or a full backlog. If no process
// listens on the port, the error is ECONNREFUSED.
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
	for _, way := range []path{{h.name, name}, {name, h.name}} {
		if err := h.awaitHandshake(ctx, way, name); err != nil {
			return nil, err
		}
	}
	return h.enqueue(ctx, name, port)
}

// awaitHandshake waits until one segment of the handshake with target has crossed the path. That takes the
// link's delay, and as long as the path is cut, this host is frozen, or the target has no power.
func (h *Host) awaitHandshake(ctx context.Context, way path, target string) error {
	l := h.net.link(way.from, way.to)
	arrival := time.Now().Add(l.transitTime(h.net.rng))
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

// enqueue creates a connection, adds it to the backlog of the target's listener, and returns this host's end.
// The target's kernel would do that, so it also works while the target is frozen.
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
		case h.net.poweredOff[name] != nil, h.net.filtered[name] && name != h.name:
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

// listener is an open port.
type listener struct {
	host    *Host
	port    string
	queue   []*conn // the backlog: connections that were not accepted yet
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

// Close implements [net.Listener]. Connections that were not accepted are reset.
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
