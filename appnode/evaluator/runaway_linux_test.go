package evaluator

import (
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

const testCPULimit = 20 * time.Millisecond

func TestWatchCPUTime_ReportsLoop(t *testing.T) {
	var isReported atomic.Bool
	stop := watchCPUTime(testCPULimit, time.Millisecond, func() { isReported.Store(true) })
	defer stop()

	clock := currentThreadClock()
	start := clock.read()
	for deadline := time.Now().Add(time.Minute); !isReported.Load(); {
		require.True(t, time.Now().Before(deadline))
	}
	require.GreaterOrEqual(t, clock.read()-start, testCPULimit)
}

// Neither waiting nor the CPU time of other goroutines counts.
func TestWatchCPUTime_IgnoresOtherWork(t *testing.T) {
	stop := watchCPUTime(testCPULimit, time.Millisecond, func() { t.Error("the limit was reported") })
	defer stop()

	done := make(chan struct{})
	go func() {
		defer close(done)
		defer limitCPUTime()()

		clock := currentThreadClock()
		for start := clock.read(); clock.read()-start < 3*testCPULimit; {
			continue
		}
	}()
	<-done
}
