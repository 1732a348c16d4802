package vip

import (
	"context"
	"errors"
	"net"
	"sync"

	"understudy.example/pkg/daemon/httpd"
)

// Listen opens a listener on the node's address. The result is that of [daemon.Network].
type Listen = func(ctx context.Context, hostPort string) (net.Listener, error)

// Listen returns a function like own, whose listener also has the connections to the virtual
// address, at the same port.
func (h *Holder) Listen(own Listen) Listen {
	return func(ctx context.Context, hostPort string) (net.Listener, error) {
		if host, _, _ := net.SplitHostPort(hostPort); host == "" || net.ParseIP(host).IsUnspecified() {
			all, err := h.machine.Listen(ctx, hostPort)
			if err != nil {
				return nil, err
			}
			return join(h.conns, all), nil
		}
		first, err := own(ctx, hostPort)
		if err != nil {
			return nil, err
		}
		_, port, _ := net.SplitHostPort(first.Addr().String()) // a listener has one
		second, err := h.machine.Listen(ctx, net.JoinHostPort(h.address.IP.String(), port))
		if err != nil {
			return nil, errors.Join(err, first.Close())
		}
		return join(h.conns, first, second), nil
	}
}

// joined is several listeners as one, with the address of the first.
type joined struct {
	all     []net.Listener
	arrived chan arrival
	ctx     context.Context // ends with Close
	cancel  context.CancelFunc
	wait    sync.WaitGroup
}

type arrival struct {
	conn net.Conn
	err  error
}

func join(conns *httpd.VirtualConns, all ...net.Listener) *joined {
	j := &joined{all: all, arrived: make(chan arrival)}
	j.ctx, j.cancel = context.WithCancel(context.Background())
	for _, ln := range all {
		j.wait.Go(func() { j.accept(ln, conns) })
	}
	return j
}

func (j *joined) accept(ln net.Listener, conns *httpd.VirtualConns) {
	for j.ctx.Err() == nil {
		conn, err := ln.Accept()
		if err == nil {
			conn = conns.Track(conn)
		}
		select {
		case j.arrived <- arrival{conn, err}: // after an error the caller decides how to go on, and when
		case <-j.ctx.Done():
			if err == nil {
				_ = conn.Close() // the node stops
			}
		}
	}
}

// Accept implements [net.Listener].
func (j *joined) Accept() (net.Conn, error) {
	select {
	case a := <-j.arrived:
		return a.conn, a.err
	case <-j.ctx.Done():
		return nil, net.ErrClosed
	}
}

// Close implements [net.Listener].
func (j *joined) Close() (err error) {
	j.cancel()
	for _, ln := range j.all {
		err = errors.Join(err, ln.Close())
	}
	j.wait.Wait()
	return err
}

// Addr implements [net.Listener].
func (j *joined) Addr() net.Addr { return j.all[0].Addr() }
