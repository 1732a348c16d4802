package rpc

import (
	"bufio"
	"context"
	"io"
	"net"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/transport/frame"
)

// within checks a time that is judged in ticks.
func within(t *testing.T, ticks int, start time.Time) {
	t.Helper()
	took := time.Since(start)
	require.GreaterOrEqual(t, took, time.Duration(ticks)*tick-tick)
	require.LessOrEqual(t, took, time.Duration(ticks)*tick+tick+100*time.Millisecond)
}

func TestSilentServerIsGivenUp(t *testing.T) {
	playServer(t, func(_ net.Conn, in *bufio.Reader) { _, _ = io.Copy(io.Discard, in) }, func(t *testing.T, s *scene) {
		start := time.Now()
		err := s.Serves(t.Context())
		require.ErrorIs(t, err, ErrLost)
		require.ErrorIs(t, err, errSilent)
		within(t, silentTicks, start)
	})
}

func TestServerWithoutPowerIsNoticed(t *testing.T) {
	play(t, func(t *testing.T, s *scene) {
		s.service.wait()
		time.AfterFunc(100*time.Millisecond, func() { s.net.PowerOff("b") })
		start := time.Now()
		require.ErrorIs(t, s.put(t.Context(), "k", "v"), errSilent)
		within(t, silentTicks, start)
	})
}

// A call that takes long is no reason to give the server up: it answers pings.
func TestBusyServerIsWaitedFor(t *testing.T) {
	play(t, func(t *testing.T, s *scene) {
		s.service.serves = func(context.Context, bool) error { time.Sleep(time.Minute); return nil }
		require.NoError(t, s.Serves(t.Context()))
	})
}

func TestSilentClientIsGivenUp(t *testing.T) {
	play(t, func(t *testing.T, s *scene) {
		ended := s.service.wait()
		text := txnText(writing("k", "v"))
		s.peer().write(callFrame(1, methodTxn, text, len(text)))
		start := time.Now()
		require.ErrorIs(t, <-ended, context.Canceled)
		within(t, silentTicks, start)
	})
}

// A client that talks but does not read is cut.
func TestStuckClientIsGivenUp(t *testing.T) {
	play(t, func(t *testing.T, s *scene) {
		s.service.txn = func(context.Context, *kv.Txn) (*kv.TxnResult, error) {
			return &kv.TxnResult{Header: kv.Header{Node: pattern(maxPart - 1000)}}, nil
		}
		p, text := s.peer(), txnText(&kv.Txn{})
		for i := range uint64(100) {
			p.write(callFrame(i, methodTxn, text, len(text)))
		}
		start := time.Now()
		for {
			time.Sleep(50 * time.Millisecond)
			if _, err := p.conn.Write(frame.Append(nil, framePong, 0, nil)); err != nil {
				break
			}
		}
		within(t, stuckTicks, start)
	})
}

func TestNothingIsSaidOnAnIdleConnection(t *testing.T) {
	play(t, func(t *testing.T, s *scene) {
		require.NoError(t, s.Serves(t.Context()))
		heard := s.slots[0].conn.heard.Load()
		time.Sleep(time.Minute)
		require.Equal(t, heard, s.slots[0].conn.heard.Load())
		require.NoError(t, s.Serves(t.Context()))
		require.Equal(t, 1, s.net.Open(), "and it is still there")
	})
}
