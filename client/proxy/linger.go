package proxy

import (
	"context"
	"errors"
	"net"
)

// lingeringListener keeps its server running after the underlying listener has been closed.
//
// When package net/http shuts down, it drops the connections that it has accepted but whose request it has not read. A
// restart must fail no request, so the proxy first closes its sockets, which leaves new connections queued in systemd's
// copy, and stops the servers only when the accepted ones have had time to be read.
type lingeringListener struct {
	net.Listener
	closed     context.Context // done once the server has called Close
	markClosed context.CancelFunc
}

func linger(ln net.Listener) net.Listener {
	closed, markClosed := context.WithCancel(context.Background())
	return lingeringListener{ln, closed, markClosed}
}

// Accept implements [net.Listener].
func (l lingeringListener) Accept() (net.Conn, error) {
	conn, err := l.Listener.Accept()
	if errors.Is(err, net.ErrClosed) {
		<-l.closed.Done()
	}
	return conn, err
}

// Close implements [net.Listener].
func (l lingeringListener) Close() error {
	l.markClosed()
	_ = l.Listener.Close() // It is usually closed already.
	return nil
}
