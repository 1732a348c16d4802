package httpd

import (
	"net"
	"net/netip"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

// drainedConn is a stub connection with a fixed local address. It records whether it was closed.
type drainedConn struct {
	net.Conn
	at     netip.Addr
	closed bool
}

func (c *drainedConn) LocalAddr() net.Addr { return &net.TCPAddr{IP: c.at.AsSlice(), Port: 80} }
func (c *drainedConn) Close() error        { c.closed = true; return nil }

// A request that arrives while the process is paused remains unread, so its connection appears idle.
func TestDrain_IgnoresProcessPause(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		conn := &drainedConn{at: netip.MustParseAddr("10.0.0.100")}
		v := NewVIPConns(conn.at)
		httpConn := &connection{Conn: v.Track(conn)}
		httpConn.used.Store(true)
		httpConn.state.Store(time.Now().UnixNano())
		withVIPDrain(t.Context(), httpConn)

		require.False(t, v.Drain())
		time.Sleep(drainIdleTimeout)
		resumedAt := time.Now()
		for v.Drain(); !conn.closed; v.Drain() {
			require.Less(t, time.Since(resumedAt), drainIdleTimeout)
			time.Sleep(10 * time.Millisecond)
		}
		require.Equal(t, drainIdleTimeout, time.Since(resumedAt))
		require.True(t, v.Drain())
	})
}
