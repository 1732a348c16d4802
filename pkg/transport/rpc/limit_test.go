package rpc

import (
	"context"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/testkit/memnet"
)

// A large call on a slow line lets small ones pass.
func TestLargeCallHoldsUpNobody(t *testing.T) {
	play(t, func(t *testing.T, s *scene) {
		s.connect(1)
		require.NoError(t, s.Serves(t.Context()))
		s.net.SetLink("a", "b", memnet.Link{Rate: 1 << 20})
		large := s.under("k", pattern(kv.MaxValue))
		time.Sleep(100 * time.Millisecond)
		start := time.Now()
		require.NoError(t, s.Serves(t.Context()))
		require.Less(t, time.Since(start), 700*time.Millisecond, "not behind 1 MiB, which takes a second")
		require.NoError(t, <-large)
		require.GreaterOrEqual(t, time.Since(start), 800*time.Millisecond)
	})
}

func TestCallsBeyondTheBoundWait(t *testing.T) {
	play(t, func(t *testing.T, s *scene) {
		release := make(chan struct{})
		s.service.txn = func(context.Context, *kv.Txn) (*kv.TxnResult, error) {
			<-release
			return &kv.TxnResult{}, nil
		}
		s.connect(1)
		var wait sync.WaitGroup
		for range MaxInFlight {
			wait.Go(func() { require.NoError(t, s.put(t.Context(), "k", "v")) })
		}
		synctest.Wait()
		err := s.put(limited(t, time.Second), "k", "v")
		require.ErrorIs(t, err, ErrNotSent)
		require.ErrorContains(t, err, "8192 requests are in flight")
		waits := s.under("k", "v")
		synctest.Wait()
		close(release)
		wait.Wait()
		require.NoError(t, <-waits)
		require.True(t, s.settled())
	})
}

func TestBytesBeyondTheBoundWait(t *testing.T) {
	play(t, func(t *testing.T, s *scene) {
		s.connect(1)
		require.NoError(t, s.Serves(t.Context()))
		conn := s.slots[0].conn
		hold := func(bytes int) {
			conn.mu.Lock()
			defer conn.mu.Unlock()
			conn.held += bytes
			conn.callIn()
		}
		hold(MaxHeld)
		require.ErrorIs(t, s.put(limited(t, time.Second), "k", "v"), ErrNotSent)
		under := s.under("k", "v")
		synctest.Wait()
		require.Empty(t, under)
		hold(-MaxHeld)
		require.NoError(t, <-under)
	})
}

// Where the server's memory is taken, large calls are refused unread, and small ones go on.
func TestCallsBeyondTheMemoryAreRefused(t *testing.T) {
	play(t, func(t *testing.T, s *scene) {
		const most = sceneBudget * 3 / 4 // that large requests may take
		other := s.memory.Memory()
		require.True(t, other.TryAcquire(t.Context(), most))
		err := s.put(t.Context(), "k", pattern(kv.MaxValue))
		require.ErrorIs(t, err, ErrNotSent)
		require.ErrorContains(t, err, "take all the memory")
		require.NoError(t, s.put(t.Context(), "k", "v"))
		other.Release()
		require.NoError(t, s.put(t.Context(), "k", pattern(kv.MaxValue)))
	})
}
