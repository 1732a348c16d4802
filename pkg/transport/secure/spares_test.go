package secure

import (
	"context"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/testkit/memnet"
)

func withSpares(o *Options) { o.Spares = true }

// A failover must not wait for a handshake: a connection costs one round trip, as without
// encryption.
func TestAConnectionIsReady(t *testing.T) {
	play(t, func(s *scene) {
		const trip = 2 * time.Millisecond
		for _, way := range [][2]string{{"a", "b"}, {"b", "a"}} {
			s.net.SetLink(way[0], way[1], memnet.Link{Delay: trip / 2})
		}
		secret := []string{NewLine()}
		a, b := s.process("a", secret, withSpares), s.process("b", secret)
		met := b.serves("b")
		connects := func() time.Duration {
			began := time.Now()
			conn, err := a.Dial(s.Context(), "tcp", "b:80")
			took := time.Since(began)
			require.NoError(s, err)
			require.NoError(s, talk(conn))
			require.NoError(s, conn.Close())
			return took
		}
		require.Greater(s, connects(), 2*trip)
		for range 3 {
			time.Sleep(2 * refillAfter)
			before := len(met.met())
			for range sparesEach {
				require.Equal(s, trip, connects())
			}
			require.Greater(s, connects(), 2*trip, "there are no more")
			require.Len(s, met.met(), before+sparesEach+1, "the server has seen no connection that is not in use")
		}
		require.Empty(s, b.log.String())
	})
}

// The other process was started again, or is silent: its old connections lead nowhere.
func TestSpareConnectionsMayBeDead(t *testing.T) {
	play(t, func(s *scene) {
		secret := []string{NewLine()}
		a, b := s.process("a", secret, withSpares), s.process("b", secret)
		serve := func() (end func()) {
			ln, err := s.net.Host("b").Listen(s.Context(), "b:80")
			require.NoError(s, err)
			ln = b.Listen(ln, nil, maxStrangers)
			var running sync.WaitGroup
			running.Go(func() {
				for conn, err := ln.Accept(); err == nil; conn, err = ln.Accept() {
					_ = conn.Close()
				}
			})
			return func() { s.net.Crash("b"); _ = ln.Close(); running.Wait() }
		}
		end := serve()
		_, err := a.Dial(s.Context(), "tcp", "b:80")
		require.NoError(s, err)
		time.Sleep(2 * refillAfter)
		end()
		_, err = a.Dial(s.Context(), "tcp", "b:80")
		require.ErrorContains(s, err, "connection refused")
		end = serve()
		defer func() { end() }()
		_, err = a.Dial(s.Context(), "tcp", "b:80")
		require.NoError(s, err)

		time.Sleep(2 * refillAfter)
		s.net.CutBoth("a", "b")
		ctx, cancel := context.WithTimeout(s.Context(), 2*spareWait)
		defer cancel()
		began := time.Now()
		_, err = a.Dial(ctx, "tcp", "b:80")
		require.ErrorIs(s, err, context.DeadlineExceeded)
		require.Equal(s, 2*spareWait, time.Since(began))
		s.net.HealAll()
		_, err = a.Dial(s.Context(), "tcp", "b:80")
		require.NoError(s, err)
	})
}

// Connections are ready when those of the old line end, whichever side has deleted it.
func TestSpareConnectionsMoveToTheNewLine(t *testing.T) {
	for _, first := range []string{"a", "b"} {
		play(t, func(s *scene) {
			old, next := NewLine(), NewLine()
			a, b := s.process("a", []string{old}, withSpares), s.process("b", []string{old})
			b.serves("b")
			_, err := a.reaches("b")
			require.NoError(s, err)
			a.writes(old, next)
			s.wait(5 * readEvery)
			b.mu.Lock()
			open := len(b.conns)
			b.mu.Unlock()
			require.Equal(s, 1+sparesEach, open, "no more, while only one side has the line")
			b.writes(old, next)
			s.wait(readEvery)
			map[string]*process{"a": a, "b": b}[first].writes(next)
			s.wait(readEvery + lastRequests)
			for range sparesEach {
				require.NotNil(s, a.spares.use(s.Context(), "b:80"))
			}
		})
	}
}

// Nothing is left of the connections when the process ends, or its line of the secret is
// deleted.
func TestSpareConnectionsEnd(t *testing.T) {
	play(t, func(s *scene) {
		old, next := NewLine(), NewLine()
		b := s.process("b", []string{old, next})
		b.serves("b")
		a := s.process("a", []string{old, next}, withSpares)
		conn, err := a.reaches("b")
		require.NoError(s, err)
		s.wait(2 * refillAfter)
		require.Len(s, b.conns, 1+sparesEach)
		a.writes(old)
		s.wait(readEvery + lastRequests)
		require.Empty(s, b.conns)
		require.Error(s, talk(conn))
		_, err = a.reaches("b")
		require.NoError(s, err)
		s.wait(2 * refillAfter)
		a.end()
		synctest.Wait()
		require.Len(s, b.conns, 1, "the one in use goes on")
	})
}
