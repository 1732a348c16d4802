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

// echo answers every line with itself.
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

func (c *clientConn) say(line string) {
	c.t.Helper()
	_, err := fmt.Fprintln(c.conn, line)
	require.NoError(c.t, err)
}

func (c *clientConn) hear(want string) {
	c.t.Helper()
	require.NoError(c.t, c.conn.SetReadDeadline(time.Now().Add(5*time.Second)))
	got, err := c.in.ReadString('\n')
	require.NoError(c.t, err)
	require.Equal(c.t, want+"\n", got)
}

// silent waits for a moment in which a byte would have come.
func (c *clientConn) silent() {
	c.t.Helper()
	require.NoError(c.t, c.conn.SetReadDeadline(time.Now().Add(30*time.Millisecond)))
	_, err := c.in.ReadByte()
	require.ErrorIs(c.t, err, os.ErrDeadlineExceeded)
}

func (c *clientConn) ended() {
	c.t.Helper()
	require.NoError(c.t, c.conn.SetReadDeadline(time.Now().Add(5*time.Second)))
	_, err := c.in.ReadByte()
	require.Error(c.t, err)
	require.NotErrorIs(c.t, err, os.ErrDeadlineExceeded, "the connection is still open")
}

func TestCutsHoldOneKindInOneDirection(t *testing.T) {
	f := listen(t, echo(t))
	peer, monitor := dial(t, f), dial(t, f)
	peer.say("peer 1")
	peer.hear("echo peer 1")
	monitor.say("monitor 1")
	monitor.hear("echo monitor 1")

	f.Set("peer", Cut{Requests: true})
	peer.say("2")
	monitor.say("2")
	monitor.hear("echo 2")
	peer.silent()
	f.Set("peer", Cut{Answers: true})
	peer.silent()
	f.Set("peer", Cut{})
	peer.hear("echo 2")

	f.Set("peer", Both())
	late := dial(t, f) // it connects, and nobody answers
	late.say("peer 1")
	late.silent()
	f.Set("peer", Cut{})
	late.hear("echo peer 1")
}

func TestAnswersAreHeldAfterSomeBytes(t *testing.T) {
	f := listen(t, echo(t))
	f.Set("peer", Cut{ResponsesAfter: 10})
	k := dial(t, f)
	k.say("peer 1")
	k.hear("echo peer 1")
	k.say("2")
	k.silent()
	f.Set("peer", Cut{})
	k.hear("echo 2")
}

func TestBreakLosesWhatIsHeld(t *testing.T) {
	f := listen(t, echo(t))
	peer, monitor := dial(t, f), dial(t, f)
	peer.say("peer 1")
	peer.hear("echo peer 1")
	monitor.say("monitor 1")
	monitor.hear("echo monitor 1")
	f.Set("peer", Both())
	peer.say("lost")
	late := dial(t, f)
	late.say("peer 1")
	late.silent()
	f.Break("peer")
	f.Set("peer", Cut{})
	peer.ended()
	late.ended()
	monitor.say("2")
	monitor.hear("echo 2")
}

func TestWhatIsAbandonedStaysOpenAndSilent(t *testing.T) {
	f := listen(t, echo(t))
	peer, monitor := dial(t, f), dial(t, f)
	peer.say("peer 1")
	peer.hear("echo peer 1")
	monitor.say("monitor 1")
	monitor.hear("echo monitor 1")
	f.Abandon("peer")
	peer.say("2")
	peer.silent()
	f.Set("peer", Cut{})
	peer.silent()
	monitor.say("2")
	monitor.hear("echo 2")
	fresh := dial(t, f)
	fresh.say("peer 1")
	fresh.hear("echo peer 1")
}

func TestTheEndOfOneSideIsPassedOn(t *testing.T) {
	f := listen(t, echo(t))
	k := dial(t, f)
	k.say("peer 1")
	k.hear("echo peer 1")
	require.NoError(t, k.conn.(*net.TCPConn).CloseWrite())
	k.ended()
}

func TestATargetThatIsGone(t *testing.T) {
	k := dial(t, listen(t, "127.0.0.1:1")) // the port of a closed listener may be given to another
	k.say("peer 1")
	k.ended()
}

func TestCloseEndsWhatIsHeld(t *testing.T) {
	ctx, cancel := context.WithCancel(t.Context())
	f, err := Listen(ctx, echo(t), kind)
	require.NoError(t, err)
	cancel() // it outlives the caller's context
	f.Set("peer", Both())
	k, dumb := dial(t, f), dial(t, f)
	k.say("peer 1")
	dumb.silent()
	require.NoError(t, f.Close())
	k.ended()
	dumb.ended()
}
