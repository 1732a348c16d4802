package e2e

import (
	"math/rand/v2"
	"testing"
	"time"
)

// TestPausesAtAnyMomentShowNothingOld freezes the primary in the middle of
// whatever it does, for less than its leadership and for more.
func TestPausesAtAnyMomentShowNothingOld(t *testing.T) {
	s := tell(t, quickExpiry)
	s.write()
	judge := s.ticking()
	for range 10 {
		primary := s.awaitView().Primary
		s.freeze(primary)
		time.Sleep(time.Duration(rand.IntN(100)) * time.Millisecond)
		s.thaw(primary)
		s.moreAcknowledged(3)
	}
	for range 3 {
		s.replace(s.freeze, s.thaw)
		s.awaitInSync("app1", "app2")
		s.moreAcknowledged(10)
	}
	judge()
	s.rest()
	s.settled()
}
