package rpc

import (
	"context"
	"errors"
	"net"
	"net/http/httptest"
	"os"
	"os/exec"
	"testing"
	"testing/synctest"
	"time"

	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
)

// shutdown stops the server meanwhile, and returns where its error comes.
func (s *scene) shutdown(within time.Duration) chan error {
	down := make(chan error, 1)
	go func() { down <- s.server.Shutdown(limited(s.t, within)) }()
	synctest.Wait()
	return down
}

func TestShutdownLetsAnswersEnd(t *testing.T) {
	play(t, func(t *testing.T, s *scene) {
		s.connect(1)
		s.service.txn = func(ctx context.Context, _ *kv.Txn) (*kv.TxnResult, error) {
			time.Sleep(time.Second)
			return &kv.TxnResult{}, ctx.Err()
		}
		under := s.under("k", "v")
		synctest.Wait()
		down := s.shutdown(5 * time.Second)
		err := s.Serves(t.Context())
		require.ErrorIs(t, err, ErrNotSent)
		require.Equal(t, problem.NoPrimary, problem.CodeOf(err))
		require.NoError(t, <-under)
		require.NoError(t, <-down)
		require.NoError(t, s.server.Shutdown(t.Context()), "once more is nothing more")
	})
}

// A call that crosses the word that the server stops is refused, not lost.
func TestCallThatCrossesTheShutdownIsRefused(t *testing.T) {
	play(t, func(t *testing.T, s *scene) {
		s.connect(1)
		require.NoError(t, s.Serves(t.Context()))
		s.net.Cut("b", "a")
		down := s.shutdown(5 * time.Second)
		time.AfterFunc(time.Second, func() { s.net.Heal("b", "a") })
		err := s.put(t.Context(), "k", "v")
		require.ErrorIs(t, err, ErrNotSent)
		require.ErrorContains(t, err, "this process is stopping")
		require.NoError(t, <-down)
	})
}

func TestShutdownEndsWhatTakesTooLong(t *testing.T) {
	play(t, func(t *testing.T, s *scene) {
		ended := s.service.wait()
		under := s.under("k", "v")
		synctest.Wait()
		start := time.Now()
		require.ErrorIs(t, s.server.Shutdown(limited(t, time.Second)), context.DeadlineExceeded)
		require.Equal(t, time.Second, time.Since(start))
		require.Equal(t, context.Canceled, <-ended)
		require.ErrorIs(t, <-under, ErrLost)
	})
}

// A client that is gone does not use up the time that the others are given.
func TestShutdownDoesNotWaitForTheDead(t *testing.T) {
	play(t, func(t *testing.T, s *scene) {
		require.NoError(t, s.Serves(t.Context()))
		s.net.PowerOff("a")
		start := time.Now()
		require.NoError(t, s.server.Shutdown(limited(t, time.Minute)))
		within(t, silentTicks, start)
	})
}

// Whoever serves the port may end without a word to the connections.
func TestEndOfThePortsServerEndsTheConnections(t *testing.T) {
	s := new(service)
	server := NewServer(Services{Local: s, Serves: s.Serves}, nil, zerolog.Nop())
	ctx, cancel := context.WithCancel(t.Context())
	srv := httptest.NewUnstartedServer(server)
	srv.Config.BaseContext = func(net.Listener) context.Context { return ctx }
	srv.Start()
	defer srv.Close()
	c := NewClient(ClientOptions{Dial: new(net.Dialer).DialContext, Address: srv.Listener.Addr().String()})
	defer c.Close()
	require.NoError(t, c.Serves(t.Context()))
	cancel()
	require.NoError(t, server.Shutdown(limited(t, 5*time.Second)))
}

// A broken invariant in a service must not be served on: the process ends. This test runs
// itself as that process.
func TestPanicInAServiceEndsTheProcess(t *testing.T) {
	const child = "UNDERSTUDY_TEST_CRASH"
	if os.Getenv(child) != "" {
		server := NewServer(Services{Serves: func(context.Context, protocol.MapID, bool) error { panic(errors.New("an invariant is broken")) }}, nil, zerolog.Nop())
		srv := httptest.NewServer(server)
		c := NewClient(ClientOptions{Dial: new(net.Dialer).DialContext, Address: srv.Listener.Addr().String()})
		_ = c.Serves(t.Context())
		return
	}
	cmd := exec.CommandContext(limited(t, 30*time.Second), os.Args[0], "-test.run=^TestPanicInAServiceEndsTheProcess$")
	cmd.Env = append(os.Environ(), child+"=1")
	out, err := cmd.CombinedOutput()
	require.Error(t, err, "%s", out)
	require.Contains(t, string(out), "an invariant is broken")
}
