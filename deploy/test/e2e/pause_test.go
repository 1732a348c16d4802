package e2e

import (
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"testing"
	"time"
)

// stall is less than the 0.4 s after which a move of the virtual address closes an idle connection,
// and than a failover takes.
const stall = 300 * time.Millisecond

// watchForPauses returns a function that reports whether this process has stood still since.
// A fault of the cluster cannot cause that, so it hides none.
func watchForPauses(t *testing.T) (paused func() bool) {
	t.Helper()
	var seen atomic.Bool
	var watching sync.WaitGroup
	watching.Go(func() {
		for t.Context().Err() == nil {
			began := time.Now()
			time.Sleep(20 * time.Millisecond)
			if time.Since(began) > stall {
				seen.Store(true)
			}
		}
	})
	t.Cleanup(watching.Wait)
	return seen.Load
}

// TestPausesAtAnyMomentShowNothingOld freezes the primary in the middle of
// whatever it does, for less than its leadership and for more.
func TestPausesAtAnyMomentShowNothingOld(t *testing.T) {
	f := startCluster(t, quickExpiry)
	f.write()
	verify := f.ticking()
	for range 10 {
		primary := f.awaitView().Primary
		f.freeze(primary)
		time.Sleep(time.Duration(rand.IntN(100)) * time.Millisecond)
		f.thaw(primary)
		f.moreAcknowledged(3)
	}
	for range 3 {
		f.replace(f.freeze, f.thaw)
		f.awaitInSync("app1", "app2")
		f.moreAcknowledged(10)
	}
	verify()
	f.rest()
	f.settled()
}
