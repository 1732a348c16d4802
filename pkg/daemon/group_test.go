package daemon

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"
)

// The tests use synctest, which detects leaked goroutines.

func untilDone(ctx context.Context) error {
	<-ctx.Done()
	return ctx.Err()
}

func TestGroup_FirstErrorCancelsOthers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := NewGroup(t.Context(), zerolog.Nop())
		broken := errors.New("broken")
		g.Go("waits", untilDone)
		g.Go("fails", func(context.Context) error {
			time.Sleep(time.Second)
			return broken
		})
		g.Go("fails later", func(ctx context.Context) error {
			<-ctx.Done()
			return errors.New("a consequence")
		})
		err := g.Wait()
		require.ErrorIs(t, err, broken)
		require.EqualError(t, err, "fails: broken")
		require.Error(t, g.Context().Err())
	})
}

func TestGroup_StopReturnsNil(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := NewGroup(t.Context(), zerolog.Nop())
		g.Go("a", untilDone)
		g.Go("b", func(ctx context.Context) error {
			<-ctx.Done()
			return nil
		})
		synctest.Wait()
		g.Stop()
		require.NoError(t, g.Wait())
	})
}

func TestGroup_StopsWithParentContext(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		g := NewGroup(ctx, zerolog.Nop())
		g.Go("a", untilDone)
		require.NoError(t, g.Wait())
	})
}

func TestGroup_ContinuesAfterNilReturn(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := NewGroup(t.Context(), zerolog.Nop())
		g.Go("short", func(context.Context) error { return nil })
		synctest.Wait()
		require.NoError(t, g.Context().Err())
		g.Stop()
		require.NoError(t, g.Wait())
	})
}

func TestGroup_ReportsErrorDuringStop(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := NewGroup(t.Context(), zerolog.Nop())
		g.Go("closer", func(ctx context.Context) error {
			<-ctx.Done()
			return errors.New("close journal: disk failed")
		})
		g.Stop()
		require.EqualError(t, g.Wait(), "closer: close journal: disk failed")
	})
}

func TestGroup_ReportsUnrelatedContextError(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := NewGroup(t.Context(), zerolog.Nop())
		g.Go("dials", func(context.Context) error { return context.DeadlineExceeded })
		require.ErrorIs(t, g.Wait(), context.DeadlineExceeded)
	})
}
