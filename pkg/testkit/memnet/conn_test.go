package memnet

import (
	"bytes"
	"context"
	"errors"
	"io"
	"net"
	"os"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

// connect returns the two ends of a connection from a to b:1.
func connect(t *testing.T, n *Net) (client, server net.Conn) {
	t.Helper()
	ln, err := n.Host("b").Listen(t.Context(), "b:1")
	require.NoError(t, err)
	defer ln.Close()
	client, err = n.Host("a").Dial(t.Context(), "tcp", "b:1")
	require.NoError(t, err)
	server, err = ln.Accept()
	require.NoError(t, err)
	return client, server
}

// withNet runs f with a new network in a synctest bubble, and checks that no connection is leaked.
func withNet(t *testing.T, f func(t *testing.T, n *Net)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		n := New(1)
		f(t, n)
		n.Close()
		require.Zero(t, n.OpenConnections())
	})
}

func mustWrite(t *testing.T, c net.Conn, s string) {
	t.Helper()
	k, err := c.Write([]byte(s))
	require.NoError(t, err)
	require.Equal(t, len(s), k)
}

func mustRead(t *testing.T, c net.Conn, want string) {
	t.Helper()
	b := make([]byte, len(want))
	_, err := io.ReadFull(c, b)
	require.NoError(t, err)
	require.Equal(t, want, string(b))
}

// read returns the error of one read.
func read(c net.Conn) error {
	_, err := c.Read(make([]byte, 1))
	return err
}

func TestConn_IsBidirectional(t *testing.T) {
	withNet(t, func(t *testing.T, n *Net) {
		a, b := connect(t, n)
		require.Equal(t, "b:1", a.RemoteAddr().String())
		require.Equal(t, a.LocalAddr(), b.RemoteAddr())
		mustWrite(t, a, "ping")
		mustRead(t, b, "pi")
		mustRead(t, b, "ng")
		mustWrite(t, b, "pong")
		mustRead(t, a, "pong")
		require.NoError(t, a.Close())
		require.Equal(t, io.EOF, read(b))
		require.NoError(t, b.Close())
		require.Zero(t, n.OpenConnections())
	})
}

func TestConn_TransfersLargePayloadOverLossyLink(t *testing.T) {
	withNet(t, func(t *testing.T, n *Net) {
		n.SetLink("a", "b", Link{Delay: 3 * time.Millisecond, Jitter: 5 * time.Millisecond, Loss: 0.3})
		a, b := connect(t, n)
		sent := bytes.Repeat([]byte("0123456789abcdef"), 1<<16) // 1 MiB
		wrote := make(chan error, 1)
		go func() {
			_, err := a.Write(sent)
			wrote <- errors.Join(err, a.(*conn).CloseWrite())
		}()
		got, err := io.ReadAll(b)
		require.NoError(t, err)
		require.NoError(t, <-wrote)
		require.True(t, bytes.Equal(sent, got))
	})
}

func TestWrite_DoesNotInterleave(t *testing.T) {
	withNet(t, func(t *testing.T, n *Net) {
		a, b := connect(t, n)
		const size = 100_000 // several segments
		wrote := make(chan error, 8)
		for i := range 8 {
			go func() { _, err := a.Write(bytes.Repeat([]byte{byte(i)}, size)); wrote <- err }()
		}
		block := make([]byte, size)
		for range 8 {
			_, err := io.ReadFull(b, block)
			require.NoError(t, err)
			require.Equal(t, size, bytes.Count(block, block[:1]))
		}
		for range 8 {
			require.NoError(t, <-wrote)
		}
	})
}

func TestWrite_BlocksOnFullBuffer(t *testing.T) {
	withNet(t, func(t *testing.T, n *Net) {
		a, b := connect(t, n)
		require.NoError(t, a.SetWriteDeadline(time.Now().Add(time.Second)))
		k, err := a.Write(make([]byte, bufferSize+1))
		require.ErrorIs(t, err, os.ErrDeadlineExceeded)
		require.Equal(t, bufferSize, k)

		require.NoError(t, a.SetWriteDeadline(time.Time{}))
		done := make(chan error, 1)
		go func() { _, err := a.Write([]byte("x")); done <- err }()
		synctest.Wait()
		require.Empty(t, done)
		require.NoError(t, read(b))
		require.NoError(t, <-done)
	})
}

func TestConn_HonorsDeadlines(t *testing.T) {
	withNet(t, func(t *testing.T, n *Net) {
		a, b := connect(t, n)
		start := time.Now()
		require.NoError(t, a.SetReadDeadline(start.Add(70*time.Millisecond)))
		err := read(a)
		require.ErrorIs(t, err, os.ErrDeadlineExceeded)
		require.Equal(t, 70*time.Millisecond, time.Since(start))
		nerr, ok := errors.AsType[net.Error](err)
		require.True(t, ok && nerr.Timeout())

		mustWrite(t, b, "x")
		require.ErrorIs(t, read(a), os.ErrDeadlineExceeded, "an expired deadline takes precedence over data")
		require.NoError(t, a.SetDeadline(time.Time{}))
		require.NoError(t, read(a))

		done := make(chan error, 1)
		go func() { done <- read(a) }()
		synctest.Wait()
		require.NoError(t, a.SetReadDeadline(time.Now()))
		require.ErrorIs(t, <-done, os.ErrDeadlineExceeded, "a deadline interrupts a pending read")
	})
}

func TestConn_SupportsHalfClose(t *testing.T) {
	withNet(t, func(t *testing.T, n *Net) {
		a, b := connect(t, n)
		mustWrite(t, a, "request")
		require.NoError(t, a.(*conn).CloseWrite())
		got, err := io.ReadAll(b)
		require.NoError(t, err)
		require.Equal(t, "request", string(got))
		_, err = a.Write([]byte("more"))
		require.ErrorIs(t, err, syscall.EPIPE)
		mustWrite(t, b, "answer")
		mustRead(t, a, "answer")

		require.NoError(t, b.(*conn).CloseRead())
		require.Equal(t, io.EOF, read(b))
	})
}

func TestClose_UnblocksBothEnds(t *testing.T) {
	withNet(t, func(t *testing.T, n *Net) {
		a, b := connect(t, n)
		localErr, peerErr := make(chan error, 1), make(chan error, 1)
		go func() { localErr <- read(a) }()
		go func() { _, err := b.Write(make([]byte, 2*bufferSize)); peerErr <- err }()
		synctest.Wait()
		// The writer at b is blocked on a full buffer. The reader at a consumed only one byte, so Close finds unread
		// data and resets the connection.
		require.NoError(t, <-localErr)
		require.NoError(t, a.Close())
		require.ErrorIs(t, <-peerErr, syscall.EPIPE)
		require.ErrorIs(t, read(b), syscall.ECONNRESET)

		require.ErrorIs(t, read(a), net.ErrClosed)
		_, err := a.Write([]byte("x"))
		require.ErrorIs(t, err, net.ErrClosed)
		require.ErrorIs(t, a.Close(), net.ErrClosed)
		require.ErrorIs(t, a.SetDeadline(time.Now()), net.ErrClosed)
		require.ErrorIs(t, a.(*conn).CloseWrite(), net.ErrClosed)
	})
}

func TestClose_ResetsWithZeroLinger(t *testing.T) {
	withNet(t, func(t *testing.T, n *Net) {
		a, b := connect(t, n)
		mustWrite(t, a, "last")
		require.NoError(t, a.(*conn).SetLinger(0))
		require.NoError(t, a.Close())
		mustRead(t, b, "last")
		require.ErrorIs(t, read(b), syscall.ECONNRESET)
	})
}

func TestReset_CrossesPartition(t *testing.T) {
	withNet(t, func(t *testing.T, n *Net) {
		a, b := connect(t, n)
		other, _ := n.Host("c").Listen(t.Context(), "c:1")
		unaffected, err := n.Host("a").Dial(t.Context(), "tcp", "c:1")
		require.NoError(t, err)
		n.CutBoth("a", "b")
		done := make(chan error, 2)
		go func() { done <- read(a) }()
		go func() { done <- read(b) }()
		synctest.Wait()
		n.Reset("b", "a")
		require.ErrorIs(t, <-done, syscall.ECONNRESET)
		require.ErrorIs(t, <-done, syscall.ECONNRESET)
		_, err = a.Write([]byte("x"))
		require.ErrorIs(t, err, syscall.ECONNRESET)
		require.NoError(t, a.Close())
		mustWrite(t, unaffected, "x")
		require.NoError(t, other.Close())
	})
}

func TestDial_ReturnsOpErrors(t *testing.T) {
	for name, c := range map[string]struct {
		network, address string
		want             error
	}{
		"no listener":     {"tcp", "b:2", syscall.ECONNREFUSED},
		"no such host":    {"tcp", "zz:1", syscall.ECONNREFUSED},
		"unknown network": {"udp", "b:1", net.UnknownNetworkError("udp")},
	} {
		t.Run(name, func(t *testing.T) {
			withNet(t, func(t *testing.T, n *Net) {
				_, err := n.Host("b").Listen(t.Context(), "b:1")
				require.NoError(t, err)
				_, err = n.Host("a").Dial(t.Context(), c.network, c.address)
				require.ErrorIs(t, err, c.want)
				op, ok := errors.AsType[*net.OpError](err)
				require.True(t, ok)
				require.Equal(t, "dial", op.Op)
			})
		})
	}
}

func TestDialAndListen_RejectInvalidArguments(t *testing.T) {
	withNet(t, func(t *testing.T, n *Net) {
		_, err := n.Host("a").Dial(t.Context(), "tcp", "b")
		require.ErrorContains(t, err, "missing port")
		_, err = n.Host("a").Listen(t.Context(), "a")
		require.ErrorContains(t, err, "missing port")
		canceledCtx, cancel := context.WithCancel(t.Context())
		cancel()
		_, err = n.Host("a").Dial(canceledCtx, "tcp", "b:1")
		require.ErrorIs(t, err, context.Canceled)
	})
}
