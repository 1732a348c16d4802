package e2e

import (
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"testing"
	"time"
)

// stallThreshold is shorter than a failover.
const stallThreshold = 300 * time.Millisecond

// watchForPauses returns a function that reports whether the test process has been paused since the call. A cluster bug
// cannot cause such a pause, so this masks none.
func watchForPauses(t *testing.T) (paused func() bool) {
	t.Helper()
	var seen atomic.Bool
	var wg sync.WaitGroup
	wg.Go(func() {
		for t.Context().Err() == nil {
			started := time.Now()
			time.Sleep(20 * time.Millisecond)
			if time.Since(started) > stallThreshold {
				seen.Store(true)
			}
		}
	})
	t.Cleanup(wg.Wait)
	return seen.Load
}

// TestPrimary_PausesCauseNoStaleReads freezes the primary at arbitrary points, both briefly and long enough for a
// failover.
func TestPrimary_PausesCauseNoStaleReads(t *testing.T) {
	f := startCluster(t, shortExpiry)
	f.startLoad()
	verify := f.startStaleReadCheck()
	for range 10 {
		primary := f.awaitServing().Primary
		f.freeze(primary)
		time.Sleep(time.Duration(rand.IntN(100)) * time.Millisecond)
		f.unfreeze(primary)
		f.awaitWrites(3)
	}
	for range 3 {
		f.replacePrimary(f.freeze, f.unfreeze)
		f.awaitInSync("app1", "app2")
		f.awaitWrites(10)
	}
	verify()
	f.stopLoad()
	f.checkConsistency()
}
