package rpc

import (
	"bufio"
	"context"
	"io"
	"net"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/transport/frame"
)

func TestCancelEndsTheCall(t *testing.T) {
	play(t, func(t *testing.T, s *scene) {
		ended := s.service.wait()
		ctx, cancel := context.WithCancel(t.Context())
		time.AfterFunc(time.Second, cancel)
		err := s.put(ctx, "k", "v")
		require.ErrorIs(t, err, ErrLost)
		require.ErrorIs(t, err, context.Canceled)
		require.Equal(t, context.Canceled, <-ended)
		synctest.Wait()
		require.True(t, s.settled(), "the number is free again")
	})
}

func TestDeadlineIsTheServicesToo(t *testing.T) {
	play(t, func(t *testing.T, s *scene) {
		ended := s.service.wait()
		start := time.Now()
		// The word of the cancellation is held up.
		time.AfterFunc(500*time.Millisecond, func() { s.net.CutBoth("a", "b") })
		err := s.put(limited(t, time.Second), "k", "v")
		require.ErrorIs(t, err, ErrLost)
		require.ErrorIs(t, err, context.DeadlineExceeded)
		require.Equal(t, context.DeadlineExceeded, <-ended)
		require.Equal(t, time.Second, time.Since(start))
		s.net.HealBoth("a", "b")
	})
}

func TestCallWithoutADeadlineHasNone(t *testing.T) {
	play(t, func(t *testing.T, s *scene) {
		s.service.serves = func(ctx context.Context, _ bool) error {
			_, bounded := ctx.Deadline()
			require.False(t, bounded)
			return nil
		}
		require.NoError(t, s.Serves(t.Context()))
		err := s.Serves(limited(t, -time.Second))
		require.ErrorIs(t, err, ErrNotSent)
		require.ErrorIs(t, err, context.DeadlineExceeded)
	})
}

func TestDeadlineOfAnyLengthTravels(t *testing.T) {
	for within, want := range map[time.Duration]time.Duration{
		-time.Second:         time.Microsecond,
		time.Millisecond * 7: time.Millisecond * 7,
		1 << 61:              maxWithin,
	} {
		synctest.Test(t, func(t *testing.T) {
			var x exchange
			x.write(limited(t, within), &call{method: methodServes, append: func(b []byte) []byte { return b }})
			head, err := cursor{rest: string(x.frame[headAt:])}.callHead()
			require.NoError(t, err)
			require.Equal(t, want, head.within)
		})
	}
}

// What was taken back before it left is never carried out, also where the peer reads on
// later.
func TestWhatIsTakenBackIsNeverCarriedOut(t *testing.T) {
	play(t, func(t *testing.T, s *scene) {
		var mu sync.Mutex
		calls := map[string]bool{}
		s.service.txn = func(_ context.Context, t *kv.Txn) (*kv.TxnResult, error) {
			mu.Lock()
			defer mu.Unlock()
			calls[t.Then[0].Key] = true
			return &kv.TxnResult{}, nil
		}
		s.connect(1)
		require.NoError(t, s.put(t.Context(), "first", ""))
		s.net.Freeze("b")
		large := make(chan error, 1)
		go func() { // more than the kernel takes
			txn := writing("large", pattern(kv.MaxValue))
			txn.Then = append(txn.Then, txn.Then[0], txn.Then[0])
			_, err := s.Txn(limited(t, 2*time.Second), txn)
			large <- err
		}()
		for key, size := range map[string]int{"small": 10, "medium": 100 << 10} {
			go func() { _ = s.put(limited(t, 2*time.Second), key, pattern(size)) }()
		}
		time.Sleep(time.Second)
		behind := s.put(limited(t, time.Second), "behind", "v")
		for _, err := range []error{behind, <-large} {
			require.ErrorIs(t, err, ErrNotSent)
			require.ErrorIs(t, err, context.DeadlineExceeded)
		}
		synctest.Wait()
		s.net.Unfreeze("b")
		require.NoError(t, s.put(t.Context(), "last", ""))
		synctest.Wait()
		mu.Lock()
		defer mu.Unlock()
		require.NotContains(t, calls, "large")
		require.NotContains(t, calls, "behind")
		require.True(t, s.settled(), "the server has ended every number")
	})
}

func TestAnswerThatComesWithTheDeadline(t *testing.T) {
	play(t, func(t *testing.T, s *scene) {
		s.service.txn = func(context.Context, *kv.Txn) (*kv.TxnResult, error) {
			time.Sleep(time.Second)
			return &kv.TxnResult{}, nil
		}
		for range 20 {
			if err := s.put(limited(t, time.Second), "k", "v"); err != nil {
				require.ErrorIs(t, err, ErrLost)
			}
		}
		synctest.Wait()
		require.True(t, s.settled())
	})
}

// A server that answers an abandoned call all the same changes nothing.
func TestLateAnswerIsDropped(t *testing.T) {
	playServer(t, func(conn net.Conn, in *bufio.Reader) {
		number := numberOf(in)
		_, _, _ = frame.Read(in, nil) // the cancel
		_, _ = conn.Write(okFrame(frameLast, number, "too late"))
		_, _ = conn.Write(okFrame(frameLast, numberOf(in), ""))
		_, _ = io.Copy(io.Discard, in)
	}, func(t *testing.T, s *scene) {
		s.connect(1)
		require.ErrorIs(t, s.Serves(limited(t, tick/4)), ErrLost) // before a ping
		require.NoError(t, s.Serves(t.Context()))
	})
}
