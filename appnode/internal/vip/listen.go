package vip

import (
	"context"
	"errors"
	"net"
	"sync"

	"understudy.example/pkg/daemon/httpd"
)

// Listen is the type of function that a daemon uses to open its listener.
type Listen = func(ctx context.Context, hostPort string) (net.Listener, error)

// Listen wraps listen so that the node's listener also accepts connections to the VIP on the same port, and tracks them
// for draining.
//
// If the node listens on a wildcard address, the [Machine] opens a single socket for both purposes. Otherwise the VIP
// gets a second socket.
func (h *Holder) Listen(listen Listen) Listen {
	return func(ctx context.Context, hostPort string) (net.Listener, error) {
		if host, _, _ := net.SplitHostPort(hostPort); host == "" || net.ParseIP(host).IsUnspecified() {
			ln, err := h.machine.Listen(ctx, hostPort)
			if err != nil {
				return nil, err
			}
			return newMultiListener(h.conns, ln), nil
		}
		first, err := listen(ctx, hostPort)
		if err != nil {
			return nil, err
		}
		_, port, _ := net.SplitHostPort(first.Addr().String()) // a listener's address always has a port
		second, err := h.machine.Listen(ctx, net.JoinHostPort(h.address.IP.String(), port))
		if err != nil {
			return nil, errors.Join(err, first.Close())
		}
		return newMultiListener(h.conns, first, second), nil
	}
}

// multiListener merges several listeners into one, which reports the address of the first. One goroutine per listener
// accepts connections and hands them to Accept.
type multiListener struct {
	listeners []net.Listener
	accepted  chan acceptResult
	ctx       context.Context // canceled by Close
	cancel    context.CancelFunc
	wg        sync.WaitGroup
}

type acceptResult struct {
	conn net.Conn
	err  error
}

func newMultiListener(conns *httpd.VIPConns, listeners ...net.Listener) *multiListener {
	l := &multiListener{listeners: listeners, accepted: make(chan acceptResult)}
	l.ctx, l.cancel = context.WithCancel(context.Background())
	for _, ln := range listeners {
		l.wg.Go(func() { l.accept(ln, conns) })
	}
	return l
}

// accept forwards ln's connections and errors until Close. The channel is unbuffered, so the caller of Accept controls
// whether and when to retry after an error.
func (l *multiListener) accept(ln net.Listener, conns *httpd.VIPConns) {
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

// Close implements [net.Listener]. It waits for the goroutines to exit.
func (l *multiListener) Close() (err error) {
	l.cancel()
	for _, ln := range l.listeners {
		err = errors.Join(err, ln.Close())
	}
	l.wg.Wait()
	return err
}

// Addr implements [net.Listener].
func (l *multiListener) Addr() net.Addr { return l.listeners[0].Addr() }
