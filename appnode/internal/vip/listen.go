package vip

import (
	"context"
	"errors"
	"net"
	"sync"

	"understudy.example/pkg/daemon/httpd"
)

// Listen is the type of the function with which a daemon opens its listener.
type Listen = func(ctx context.Context, hostPort string) (net.Listener, error)

// Listen wraps the function that opens the node's listener. The new listener also accepts connections to the virtual
// address at the same port, and registers them so that they can be drained.
//
// If the node listens on all addresses, one socket serves both purposes, and the machine opens it. Otherwise the
// virtual address gets a second socket.
func (h *Holder) Listen(listen Listen) Listen {
	return func(ctx context.Context, hostPort string) (net.Listener, error) {
		if host, _, _ := net.SplitHostPort(hostPort); host == "" || net.ParseIP(host).IsUnspecified() {
			all, err := h.machine.Listen(ctx, hostPort)
			if err != nil {
				return nil, err
			}
			return newMultiListener(h.conns, all), nil
		}
		first, err := listen(ctx, hostPort)
		if err != nil {
			return nil, err
		}
		_, port, _ := net.SplitHostPort(first.Addr().String()) // the address of a listener always has a port
		second, err := h.machine.Listen(ctx, net.JoinHostPort(h.address.IP.String(), port))
		if err != nil {
			return nil, errors.Join(err, first.Close())
		}
		return newMultiListener(h.conns, first, second), nil
	}
}

// multiListener joins several listeners into one, which has the address of the first. A goroutine for each listener
// accepts its connections, and passes them to Accept.
type multiListener struct {
	listeners []net.Listener
	accepted  chan acceptResult
	ctx       context.Context // ends with Close
	cancel    context.CancelFunc
	accepting sync.WaitGroup
}

type acceptResult struct {
	conn net.Conn
	err  error
}

func newMultiListener(conns *httpd.VirtualConns, listeners ...net.Listener) *multiListener {
	l := &multiListener{listeners: listeners, accepted: make(chan acceptResult)}
	l.ctx, l.cancel = context.WithCancel(context.Background())
	for _, ln := range listeners {
		l.accepting.Go(func() { l.accept(ln, conns) })
	}
	return l
}

// accept passes on the connections of one listener until Close. It passes on errors too. The channel has no buffer,
// so the caller of Accept decides whether and when to go on after an error.
func (l *multiListener) accept(ln net.Listener, conns *httpd.VirtualConns) {
	for l.ctx.Err() == nil {
		conn, err := ln.Accept()
		if err == nil {
			conn = conns.Track(conn)
		}
		select {
		case l.accepted <- acceptResult{conn, err}:
		case <-l.ctx.Done():
			if err == nil {
				_ = conn.Close() // the node is stopping
			}
		}
	}
}

// Accept implements [net.Listener].
func (l *multiListener) Accept() (net.Conn, error) {
	select {
	case a := <-l.accepted:
		return a.conn, a.err
	case <-l.ctx.Done():
		return nil, net.ErrClosed
	}
}

// Close implements [net.Listener]. It waits for the goroutines.
func (l *multiListener) Close() (err error) {
	l.cancel()
	for _, ln := range l.listeners {
		err = errors.Join(err, ln.Close())
	}
	l.accepting.Wait()
	return err
}

// Addr implements [net.Listener].
func (l *multiListener) Addr() net.Addr { return l.listeners[0].Addr() }
