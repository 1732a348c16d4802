package engine_test

import (
	"context"
	"fmt"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/client/redis/redistest"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
)

// clockError returns how far the time of commands is ahead, which must be the same for a read and a write.
func clockError(c *redistest.Client) time.Duration {
	var errors []time.Duration
	for _, command := range []string{"TIME", `EVAL_RO "return redis.call('TIME')" 0`, `EVAL "return redis.call('TIME')" 0`} {
		var seconds, microseconds int64
		_, err := fmt.Sscanf(c.Do(command), `["%d" "%d"]`, &seconds, &microseconds)
		require.NoError(c.T, err)
		errors = append(errors, time.Until(time.Unix(seconds, microseconds*1000)).Round(100*time.Millisecond))
	}

	require.Equal(c.T, []time.Duration{errors[0], errors[0], errors[0]}, errors)
	return errors[0]
}

func TestClock_FollowsPrimary(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		var primary atomic.Int64
		f.Configure(func(o *redistest.Options) {
			o.Engine.PrimaryAddress = func(kv.MapID) string { return fmt.Sprint(primary.Load()) }
		})
		c := f.Connect()

		f.Map.SetClockError(-time.Minute)
		require.Equal(f.T, -time.Minute, clockError(c))

		// The proxy's own clock has passed this time, but the key must stay.
		soon := time.Now().Add(-30 * time.Second).UnixMilli()
		c.Run(fmt.Sprintf("SET a 1 PXAT %d => OK\nSET b 1 => OK\nPEXPIREAT b %d => 1\nEXISTS a b => 2", soon, soon))

		primary.Add(1)
		f.Map.SetClockError(time.Hour)
		require.Equal(f.T, time.Hour, clockError(c), "after a failover")

		f.Map.SetClockError(0)
		require.NoError(f.T, f.Engine.Probe(f.T.Context()))
		require.Zero(f.T, clockError(c), "after a step")
	})
}

// statusService passes the requests for the primary's status to serve.
type statusService struct {
	kv.Service
	serve func(send func() (*kv.TxnResult, error)) (*kv.TxnResult, error)
}

func (s statusService) Txn(ctx context.Context, t *kv.Txn) (*kv.TxnResult, error) {
	send := func() (*kv.TxnResult, error) { return s.Service.Txn(ctx, t) }
	if t.WantsStatus {
		return s.serve(send)
	}
	return send()
}

func TestClock_IgnoresSlowResponse(t *testing.T) {
	redistest.RunOn(t, redistest.InProxy, func(f *redistest.Fixture) {
		f.Map.SetClockError(time.Second)
		require.NoError(f.T, f.Engine.Probe(f.T.Context()))

		f.SetBackend(statusService{f.Map, func(send func() (*kv.TxnResult, error)) (*kv.TxnResult, error) {
			defer time.Sleep(5 * time.Second)
			return send()
		}})
		require.NoError(f.T, f.Engine.Probe(f.T.Context()))
		require.Equal(f.T, time.Second, clockError(f.Connect()))
	})
}

// The primary of the previous release rejects the request.
func TestPrimaryStatus_MayBeUnavailable(t *testing.T) {
	redistest.RunOn(t, redistest.InProxy, func(f *redistest.Fixture) {
		f.Map.SetClockError(time.Hour)
		f.SetBackend(statusService{f.Map, func(func() (*kv.TxnResult, error)) (*kv.TxnResult, error) {
			return nil, problem.Errorf(problem.BadRequest, "unknown share of the reserve 64")
		}})

		c := f.Connect()
		require.NoError(f.T, f.Engine.Probe(f.T.Context()))
		require.Zero(f.T, clockError(c))
		c.Run("WAIT 1 0 => 0\nSET k v => OK\nWAIT 2 0 => 1")
	})
}
