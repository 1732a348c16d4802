package wake

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

func TestBell(t *testing.T) {
	b := NewBell()
	for range 3 {
		b.Ring()
	}
	<-b
	require.Empty(t, b, "several rings are one")
	b.Ring()
	require.Len(t, b, 1)
}

func TestSleep(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		began := time.Now()
		require.NoError(t, Sleep(t.Context(), time.Second))
		require.Equal(t, time.Second, time.Since(began))
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		require.NoError(t, Sleep(ctx, -1))
		require.ErrorIs(t, Sleep(ctx, time.Hour), context.DeadlineExceeded)
		require.ErrorIs(t, Sleep(ctx, 0), context.DeadlineExceeded)
		require.Equal(t, 2*time.Second, time.Since(began))
	})
}
