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

// slotsFixture runs requests on a single CPU slot, and records their execution order.
type slotsFixture struct {
	*CPUSlots
	t     *testing.T
	wg    sync.WaitGroup
	order []string // guarded by the slot
}

// start runs a request that performs the given number of work steps, each of duration d. The first letter of name
// identifies the caller.
func (f *slotsFixture) start(name string, steps int, d time.Duration) {
	f.wg.Go(func() {
		slot, err := f.Acquire(f.t.Context(), Caller{User, name[:1]}, time.Minute)
		defer slot.Release()
		for i := 0; i < steps && err == nil; i++ {
			f.order = append(f.order, name)
			time.Sleep(d)
			if i < steps-1 {
				err = slot.Yield(f.t.Context(), time.Minute)
			}
		}
		if err != nil {
			f.t.Error(err)
		}
	})
	synctest.Wait()
}

func requireIdleSlots(t *testing.T, slots *CPUSlots, n int) {
	t.Helper()
	require.Equal(t, n, slots.free)
	require.Empty(t, slots.queues)
	require.Empty(t, slots.ring)
}

func TestCPUSlots_ShareTimeFairly(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := &slotsFixture{CPUSlots: NewCPUSlots(1), t: t}
		f.start("a1", 3, timeSlice)
		f.start("a2", 2, timeSlice)
		for range 4 {
			f.start("b", 1, timeSlice/2)
		}
		f.start("c", 1, timeSlice)
		f.wg.Wait()
		require.Equal(t, "a1 b b c a1 b b a1 a2 a2", strings.Join(f.order, " "))
		requireIdleSlots(t, f.CPUSlots, 1)
	})
}

func TestCPUSlots_AcquireTimesOutOrCancels(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		slots, ann := NewCPUSlots(2), Caller{User, "ann"}
		ctx, cancel := context.WithCancel(t.Context())
		first, err := slots.Acquire(ctx, ann, 0)
		require.NoError(t, err)
		second, err := slots.Acquire(ctx, ann, 0)
		require.NoError(t, err)

		_, err = slots.Acquire(ctx, ann, time.Second)
		require.Equal(t, problem.Overloaded, problem.CodeOf(err))
		require.ErrorContains(t, err, "after waiting 1s for a CPU slot")
		time.AfterFunc(time.Second, cancel)
		_, err = slots.Acquire(ctx, ann, time.Minute)
		require.ErrorContains(t, err, "request canceled")
		require.ErrorContains(t, first.Yield(ctx, time.Minute), "request canceled")

		first.Release()
		first.Release()
		_, err = slots.Acquire(ctx, ann, time.Minute)
		require.ErrorContains(t, err, "request canceled", "even if a slot is free")
		second.Release()
		requireIdleSlots(t, slots, 2)
	})
}
