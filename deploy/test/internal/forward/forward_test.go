package forward

import (
	"bufio"
	"context"
	"fmt"
	"net"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// echo starts a server that echoes each line and returns its address.
func echo(t *testing.T) string {
	t.Helper()
	ln, err := new(net.ListenConfig).Listen(t.Context(), "tcp", "127.0.0.1:0")
	require.NoError(t, err)
	t.Cleanup(func() { _ = ln.Close() })
	go func() {
		for {
			c, err := ln.Accept()
			if err != nil {
				return
			}
			go func() {
				defer c.Close()
				for lines := bufio.NewScanner(c); lines.Scan(); {
					fmt.Fprintln(c, "echo "+lines.Text())
				}
			}()
		}
	}()
	return ln.Addr().String()
}

func kind(first string) string {
	if strings.HasPrefix(first, "peer") {
		return "peer"
	}
	return "monitor"
}

func listen(t *testing.T, target string) *Forwarder {
	t.Helper()
	f, err := Listen(t.Context(), target, kind)
	require.NoError(t, err)
	t.Cleanup(func() { _ = f.Close() })
	return f
}

type clientConn struct {
	t    *testing.T
	conn net.Conn
	in   *bufio.Reader
}

func dial(t *testing.T, f *Forwarder) *clientConn {
	t.Helper()
	c, err := new(net.Dialer).DialContext(t.Context(), "tcp", f.Address())
	require.NoError(t, err)
	t.Cleanup(func() { _ = c.Close() })
	return &clientConn{t, c, bufio.NewReader(c)}
}

func (c *clientConn) send(line string) {
	c.t.Helper()
	_, err := fmt.Fprintln(c.conn, line)
	require.NoError(c.t, err)
}

func (c *clientConn) expect(want string) {
	c.t.Helper()
	require.NoError(c.t, c.conn.SetReadDeadline(time.Now().Add(time.Minute)))
	got, err := c.in.ReadString('\n')
	require.NoError(c.t, err)
	require.Equal(c.t, want+"\n", got)
}

// expectNothing verifies that no data arrives for a short time.
func (c *clientConn) expectNothing() {
	c.t.Helper()
	require.NoError(c.t, c.conn.SetReadDeadline(time.Now().Add(30*time.Millisecond)))
	_, err := c.in.ReadByte()
	require.ErrorIs(c.t, err, os.ErrDeadlineExceeded)
}

func (c *clientConn) expectClosed() {
	c.t.Helper()
	require.NoError(c.t, c.conn.SetReadDeadline(time.Now().Add(time.Minute)))
	_, err := c.in.ReadByte()
	require.Error(c.t, err)
	require.NotErrorIs(c.t, err, os.ErrDeadlineExceeded, "the connection is still open")
}

func TestCut_BlocksOneKindAndDirection(t *testing.T) {
	f := listen(t, echo(t))
	peer, monitor := dial(t, f), dial(t, f)
	peer.send("peer 1")
	peer.expect("echo peer 1")
	monitor.send("monitor 1")
	monitor.expect("echo monitor 1")

	f.Set("peer", Cut{Requests: true})
	peer.send("2")
	monitor.send("2")
	monitor.expect("echo 2")
	peer.expectNothing()
	f.Set("peer", Cut{Responses: true})
	peer.expectNothing()
	f.Set("peer", Cut{})
	peer.expect("echo 2")

	f.Set("peer", Both())
	blockedConn := dial(t, f) // connects, but gets no response
	blockedConn.send("peer 1")
	blockedConn.expectNothing()
	f.Set("peer", Cut{})
	blockedConn.expect("echo peer 1")
}

func TestCut_BlocksResponsesAfterLimit(t *testing.T) {
	f := listen(t, echo(t))
	f.Set("peer", Cut{ResponsesAfter: 10})
	k := dial(t, f)
	k.send("peer 1")
	k.expect("echo peer 1")
	k.send("2")
	k.expectNothing()
	f.Set("peer", Cut{})
	k.expect("echo 2")
}

func TestBreak_DiscardsBlockedData(t *testing.T) {
	f := listen(t, echo(t))
	peer, monitor := dial(t, f), dial(t, f)
	peer.send("peer 1")
	peer.expect("echo peer 1")
	monitor.send("monitor 1")
	monitor.expect("echo monitor 1")
	f.Set("peer", Both())
	peer.send("lost")
	blockedConn := dial(t, f)
	blockedConn.send("peer 1")
	blockedConn.expectNothing()
	f.Break("peer")
	f.Set("peer", Cut{})
	peer.expectClosed()
	blockedConn.expectClosed()
	monitor.send("2")
	monitor.expect("echo 2")
}

func TestAbandon_LeavesConnectionHalfOpen(t *testing.T) {
	f := listen(t, echo(t))
	peer, monitor := dial(t, f), dial(t, f)
	peer.send("peer 1")
	peer.expect("echo peer 1")
	monitor.send("monitor 1")
	monitor.expect("echo monitor 1")
	f.Abandon("peer")
	peer.send("2")
	peer.expectNothing()
	f.Set("peer", Cut{})
	peer.expectNothing()
	monitor.send("2")
	monitor.expect("echo 2")
	fresh := dial(t, f)
	fresh.send("peer 1")
	fresh.expect("echo peer 1")
}

func TestForwarder_PropagatesHalfClose(t *testing.T) {
	f := listen(t, echo(t))
	k := dial(t, f)
	k.send("peer 1")
	k.expect("echo peer 1")
	require.NoError(t, k.conn.(*net.TCPConn).CloseWrite())
	k.expectClosed()
}

func TestForwarder_ClosesWhenTargetIsDown(t *testing.T) {
	k := dial(t, listen(t, "127.0.0.1:1")) // a closed listener's port could be reused
	k.send("peer 1")
	k.expectClosed()
}

func TestClose_ClosesBlockedConnections(t *testing.T) {
	ctx, cancel := context.WithCancel(t.Context())
	f, err := Listen(ctx, echo(t), kind)
	require.NoError(t, err)
	cancel() // the forwarder outlives ctx
	f.Set("peer", Both())
	k, idle := dial(t, f), dial(t, f)
	k.send("peer 1")
	idle.expectNothing()
	require.NoError(t, f.Close())
	k.expectClosed()
	idle.expectClosed()
}
