package quota

import (
	"context"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
)

// turnsFixture runs requests on one turn, and notes the order of their work.
type turnsFixture struct {
	*CPUSlots
	t       *testing.T
	running sync.WaitGroup
	order   []string // only the request that has the turn changes it
}

// start starts a request that works so many times for d. The first letter of its name is its caller.
func (f *turnsFixture) start(name string, times int, d time.Duration) {
	f.running.Go(func() {
		slot, err := f.Acquire(f.t.Context(), Caller{User, name[:1]}, time.Minute)
		defer slot.Release()
		for i := 0; i < times && err == nil; i++ {
			f.order = append(f.order, name)
			time.Sleep(d)
			if i < times-1 {
				err = slot.Yield(f.t.Context(), time.Minute)
			}
		}
		if err != nil {
			f.t.Error(err)
		}
	})
	synctest.Wait()
}

func requireIdleTurns(t *testing.T, turns *CPUSlots, n int) {
	t.Helper()
	require.Equal(t, n, turns.free)
	require.Empty(t, turns.queues)
	require.Empty(t, turns.ring)
}

func TestCallersGetTurnsForEqualTime(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := &turnsFixture{CPUSlots: NewCPUSlots(1), t: t}
		f.start("a1", 3, timeSlice)
		f.start("a2", 2, timeSlice)
		for range 4 {
			f.start("b", 1, timeSlice/2)
		}
		f.start("c", 1, timeSlice)
		f.running.Wait()
		require.Equal(t, "a1 b b c a1 b b a1 a2 a2", strings.Join(f.order, " "))
		requireIdleTurns(t, f.CPUSlots, 1)
	})
}

func TestTheWaitForATurnEnds(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		turns, ann := NewCPUSlots(2), Caller{User, "ann"}
		ctx, cancel := context.WithCancel(t.Context())
		first, err := turns.Acquire(ctx, ann, 0)
		require.NoError(t, err)
		second, err := turns.Acquire(ctx, ann, 0)
		require.NoError(t, err)

		_, err = turns.Acquire(ctx, ann, time.Second)
		require.Equal(t, problem.Overloaded, problem.CodeOf(err))
		require.ErrorContains(t, err, "after waiting 1s for a CPU slot")
		time.AfterFunc(time.Second, cancel)
		_, err = turns.Acquire(ctx, ann, time.Minute)
		require.ErrorContains(t, err, "request canceled")
		require.ErrorContains(t, first.Yield(ctx, time.Minute), "request canceled")

		first.Release()
		first.Release()
		_, err = turns.Acquire(ctx, ann, time.Minute)
		require.ErrorContains(t, err, "request canceled", "also if a turn is free")
		second.Release()
		requireIdleTurns(t, turns, 2)
	})
}
