package engine_test

import (
	"context"
	"io"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/client/redis/redistest"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/testkit/testsize"
)

func subscribeToNews(p *redistest.Proxy) *redistest.Client {
	c := p.Connect()
	c.Do("SUBSCRIBE news")
	return c
}

func requireMessage(c *redistest.Client, payload string) {
	c.T.Helper()
	got := strings.Replace(c.Read(), `"`+payload+`"`, "@", 1)
	require.Equal(c.T, `["message" "news" @]`, problem.Truncate(got, 100))
}

func TestLargeMessage_ArrivesInOrderAndLeavesNoKey(t *testing.T) {
	const fitsOneKey = kv.MaxValue - len("\x04news")

	redistest.Run(t, func(f *redistest.Fixture) {
		publisher, subscriber := f.Connect(), subscribeToNews(f.AddProxy(0))
		for _, size := range []int{fitsOneKey, fitsOneKey + 1, testsize.Choose(t, 2*redistest.MiB, f.Engine.MaxValue())} {
			publisher.RunWith(redistest.Blob(size), "PUBLISH news @ => 1\nPUBLISH news next => 1")
			time.Sleep(time.Millisecond) // Both messages now wait for the subscriber.
			requireMessage(subscriber, redistest.Blob(size))
			requireMessage(subscriber, "next")
		}
		publisher.RunWith(redistest.Blob(f.Engine.MaxValue()+1), "PUBLISH news @ => -LIMIT...")
		publisher.Run("KEYS * => []")

		time.Sleep(10 * time.Second)
		require.NoError(f.T, f.Engine.SweepOnce(f.T.Context()))
		require.Empty(f.T, f.InternalKeys(""))
	})
}

func TestLargeMessage_ReachesLateProxyFromHistory(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		late := f.AddProxy(0)
		subscriber := subscribeToNews(late)
		late.BeforeRange(sync.OnceFunc(func() {
			time.Sleep(6 * time.Second)
			require.NoError(f.T, f.Engine.SweepOnce(f.T.Context()))
			require.Empty(f.T, f.InternalKeys(""))
		}))

		f.Connect().RunWith(redistest.Blob(2*redistest.MiB), "PUBLISH news @ => 1")
		requireMessage(subscriber, redistest.Blob(2*redistest.MiB))
	})
}

// failingRange is a map whose first range read fails with code.
type failingRange struct {
	kv.Service
	code      problem.Code
	hasFailed atomic.Bool
}

func (s *failingRange) Range(ctx context.Context, r *kv.RangeRequest) (*kv.RangeResult, error) {
	if !s.hasFailed.Swap(true) {
		return nil, problem.Errorf(s.code, "injected error")
	}
	return s.Service.Range(ctx, r)
}

func TestLargeMessage_IsNeverSkipped(t *testing.T) {
	publishThrough := func(f *redistest.Fixture, code problem.Code) (subscriber *redistest.Client) {
		subscriber = subscribeToNews(f.Proxy)
		f.SetBackend(&failingRange{Service: f.Map, code: code})

		publisher := f.AddProxy(0).Connect()
		publisher.Call("PUBLISH", "news", redistest.Blob(2*redistest.MiB))
		publisher.Call("PUBLISH", "news", "next")
		return subscriber
	}

	t.Run("an outage delays it", func(t *testing.T) {
		redistest.Run(t, func(f *redistest.Fixture) {
			subscriber := publishThrough(f, problem.NoPrimary)
			requireMessage(subscriber, redistest.Blob(2*redistest.MiB))
			requireMessage(subscriber, "next")
		})
	})
	t.Run("lost pages disconnect the subscriber", func(t *testing.T) {
		redistest.Run(t, func(f *redistest.Fixture) {
			_, err := publishThrough(f, problem.Compacted).Conn.Read(make([]byte, 1))
			require.ErrorIs(f.T, err, io.EOF)
			require.Contains(f.T, f.Log(), "disconnecting Redis subscribers")
		})
	})
}
