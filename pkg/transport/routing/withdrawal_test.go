package routing

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
)

// The client leaves during the first attempt. Whatever became of that, the caller learns it, and no retry applies the write.
func TestWithdrawal_EndsWriteWithKnownOutcome(t *testing.T) {
	for name, test := range map[string]struct {
		first   behavior
		err     error
		applied int
	}{
		"not sent":      {refusesConn, ErrWithdrawn, 0},
		"request lost":  {dropsRequest, ErrWithdrawn, 0},
		"response lost": {losesResponse, nil, 1},
	} {
		t.Run(name, func(t *testing.T) {
			withFixture(t, nil, func(t *testing.T, f *fixture) {
				ctx := f.wantedUntilOutage()
				f.setBehavior("a", sequence(test.first, responds))

				_, err := put(ctx, f, kv.ID{}, "v")
				require.ErrorIs(t, err, test.err)
				require.Equal(t, test.applied, f.store.count("v"))
			})
		})
	}
}

func TestWithdrawal_FencesDelayedAttempt(t *testing.T) {
	withFixture(t, nil, func(t *testing.T, f *fixture) {
		ctx := f.wantedUntilOutage()
		var arrive func() error
		f.setBehavior("a", sequence(func(_ context.Context, apply func() error) error {
			arrive = apply
			return errLost
		}, responds))

		_, err := put(ctx, f, kv.ID{}, "v")
		require.ErrorIs(t, err, ErrWithdrawn)
		require.Error(t, arrive())
		require.Zero(t, f.store.count("v"))
	})
}

func TestWithdrawal_LeavesOutcomeUnknownWithoutResponse(t *testing.T) {
	withFixture(t, nil, func(t *testing.T, f *fixture) {
		ctx, cancel := context.WithTimeout(f.wantedUntilOutage(), time.Minute)
		defer cancel()
		f.setBehavior("a", sequence(losesResponse, hangs))

		_, err := put(ctx, f, kv.ID{}, "v")
		require.Equal(t, problem.OutcomeUnknown, problem.CodeOf(err))
	})
}

func TestWithdrawal_CountsStallAsOutage(t *testing.T) {
	for delay, want := range map[time.Duration]error{StallTime - 1: nil, StallTime: ErrWithdrawn} {
		withFixture(t, nil, func(t *testing.T, f *fixture) {
			ctx := f.wantedUntilOutage()
			f.setBehavior("a", sequence(respondsAfter(delay), responds))

			_, err := get(ctx, f)
			require.NoError(t, err)
			_, err = put(ctx, f, kv.ID{}, "v")
			require.ErrorIs(t, err, want)
		})
	}
}

func TestWithdrawal_IgnoresSlowRequestAmongOthers(t *testing.T) {
	withFixture(t, nil, func(t *testing.T, f *fixture) {
		ctx := f.wantedUntilOutage()
		f.setBehavior("a", sequence(respondsAfter(2*StallTime), responds))
		go func() { _, _ = get(ctx, f) }()

		for range 10 {
			time.Sleep(StallTime / 3)
			_, err := get(ctx, f)
			require.NoError(t, err)
		}
	})
}

// wantedUntilOutage opens a route and a session, and returns a context whose requests are withdrawn at the first outage.
func (f *fixture) wantedUntilOutage() context.Context {
	ctx := WithWantedFunc(f.t.Context(), time.Time.IsZero)
	f.setPrimary("a")
	_, err := put(ctx, f, kv.ID{}, "first")
	require.NoError(f.t, err)
	return ctx
}

func TestWithdrawal_LearnsOutcomeAfterRequestTimeout(t *testing.T) {
	withFixture(t, nil, func(t *testing.T, f *fixture) {
		ctx := f.wantedUntilOutage()
		f.setBehavior("a", sequence(losesResponse, respondsAfter(3*DefaultRequestTimeout)))

		_, err := put(ctx, f, kv.ID{}, "v")
		require.NoError(t, err)
		require.Equal(t, 1, f.store.count("v"))
	})
}
