package rpc

import (
	"bufio"
	"context"
	"io"
	"net"
	"net/http"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/transport/frame"
)

func TestServerThatCannotBeReached(t *testing.T) {
	play(t, func(t *testing.T, s *scene) {
		s.net.Cut("a", "b")
		start := time.Now()
		err := s.Serves(t.Context())
		require.ErrorIs(t, err, ErrNotSent)
		require.ErrorIs(t, err, context.DeadlineExceeded)
		require.Equal(t, defaultDial, time.Since(start))
		require.ErrorIs(t, s.Serves(limited(t, time.Millisecond)), ErrNotSent)

		s.net.Crash("b") // first: the last dial is still under way
		s.net.Heal("a", "b")
		err = s.Serves(t.Context())
		require.ErrorIs(t, err, ErrNotSent)
		require.ErrorIs(t, err, syscall.ECONNREFUSED)
	})
}

func TestProcessThatTakesNoCalls(t *testing.T) {
	perform(t, func(*scene) http.Handler { return http.NotFoundHandler() }, func(t *testing.T, s *scene) {
		err := s.Serves(t.Context())
		require.ErrorIs(t, err, ErrNotSent)
		require.ErrorContains(t, err, "the server answered 404")
	})
}

func other(err error) error {
	if err == ErrLost { //nolint:errorlint // one of the two, itself
		return ErrNotSent
	}
	return ErrLost
}

// The caller learns whether the call may have been carried out, wherever it was when the
// connection broke.
func TestConnectionThatBreaksAtEveryStage(t *testing.T) {
	for name, tc := range map[string]struct {
		server func(conn net.Conn, in *bufio.Reader)
		size   int
		err    error
	}{
		"after the call":                {func(_ net.Conn, in *bufio.Reader) { numberOf(in) }, 0, ErrLost},
		"in the middle of the call":     {func(_ net.Conn, in *bufio.Reader) { _, _ = in.Peek(5) }, 0, ErrLost},
		"in the middle of a large call": {func(_ net.Conn, in *bufio.Reader) { _, _ = io.CopyN(io.Discard, in, 1<<20) }, 7 << 20, ErrNotSent},
		"after the size": {func(conn net.Conn, in *bufio.Reader) {
			_, _ = conn.Write(longFrame(numberOf(in), 100))
		}, 0, ErrLost},
		"after a part": {func(conn net.Conn, in *bufio.Reader) {
			number := numberOf(in)
			_, _ = conn.Write(longFrame(number, 100))
			numberOf(in)
			_, _ = conn.Write(okFrame(framePart, number, "begun"))
		}, 0, ErrLost},
		"by a refusal": {func(conn net.Conn, in *bufio.Reader) {
			_, _ = conn.Write(reasonFrame(frameRefuse, numberOf(in), "no"))
		}, 0, ErrNotSent},
		"by a refusal of a large call": {func(conn net.Conn, in *bufio.Reader) {
			_, _ = conn.Write(reasonFrame(frameRefuse, numberOf(in), "no"))
			_, _ = io.Copy(io.Discard, in)
		}, 7 << 20, ErrNotSent},
		"by a farewell": {func(conn net.Conn, in *bufio.Reader) {
			numberOf(in)
			_, _ = conn.Write(frame.Append(nil, frameBye, 0, []byte("enough")))
		}, 0, ErrLost},
	} {
		t.Run(name, func(t *testing.T) {
			playServer(t, tc.server, func(t *testing.T, s *scene) {
				_, err := s.Txn(t.Context(), writing("k", pattern(tc.size)))
				require.ErrorIs(t, err, tc.err)
				require.NotErrorIs(t, err, other(tc.err))
				synctest.Wait()
				require.True(t, s.settled())
			})
		})
	}
}

func TestAnswerCutAtEveryByteIsLost(t *testing.T) {
	answer := okFrame(frameLast, 1, string(kv.AppendResult(nil, &kv.TxnResult{Header: kv.Header{Node: "app1"}})))
	for n := range answer {
		playServer(t, func(conn net.Conn, in *bufio.Reader) {
			numberOf(in)
			_, _ = conn.Write(answer[:n])
		}, func(t *testing.T, s *scene) {
			_, err := s.Txn(t.Context(), &kv.Txn{})
			require.ErrorIs(t, err, ErrLost, "cut at %d", n)
		})
	}
}

// A call that did not come whole is not carried out, and the memory that it was promised is
// free again.
func TestCallCutAtEveryByteIsNotCarriedOut(t *testing.T) {
	text := txnText(writing("k", "value"))
	whole := append(callFrame(1, methodTxn, text, 2), appendPart(nil, frameMore, 1, []byte(text[2:]))...)
	play(t, func(t *testing.T, s *scene) {
		calls := 0
		s.service.txn = func(context.Context, *kv.Txn) (*kv.TxnResult, error) { calls++; return &kv.TxnResult{}, nil }
		for n := range whole {
			p := s.peer()
			p.write(whole[:n])
			require.NoError(t, p.conn.Close())
		}
		synctest.Wait()
		require.Zero(t, s.memory.Used())
		p := s.peer()
		p.write(whole)
		answer, _ := p.read()
		require.Equal(t, frameLast, answer)
		require.NoError(t, p.conn.Close())
		require.Equal(t, 1, calls)
	})
}

func TestBreakEndsTheCall(t *testing.T) {
	play(t, func(t *testing.T, s *scene) {
		ended := s.service.wait()
		time.AfterFunc(time.Second, func() { s.net.Reset("a", "b") })
		require.ErrorIs(t, s.put(t.Context(), "k", "v"), ErrLost)
		require.Equal(t, context.Canceled, <-ended)
	})
}

// After a break the next call makes a new connection.
func TestConnectionIsMadeAnew(t *testing.T) {
	play(t, func(t *testing.T, s *scene) {
		for range 3 {
			require.NoError(t, s.Serves(t.Context()))
			s.net.Reset("a", "b")
			synctest.Wait()
		}
	})
}
