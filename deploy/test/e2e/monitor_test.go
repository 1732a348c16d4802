package e2e

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/test/internal/forward"
)

// TestTheMonitorDiesDuringAFailover kills it at moments all over a failover.
func TestTheMonitorDiesDuringAFailover(t *testing.T) {
	s := tell(t, quickExpiry)
	s.write()
	for _, after := range []time.Duration{0, 30, 60, 75, 90, 120} {
		before := s.awaitView()
		s.kill(before.Primary)
		time.Sleep(after * time.Millisecond) // where in the failover it dies is the point
		s.kill("m1")
		s.start("m1")
		s.awaitSuccessor(before)
		s.start(before.Primary)
		s.awaitInSync("app1", "app2")
		s.moreAcknowledged(10)
	}
	s.rest()
	s.settled()
}

func TestTheMonitorDiesBetweenDecisionAndOrder(t *testing.T) {
	s := tell(t, quickExpiry, links)
	s.write()
	primary, standby := s.roles()
	// The monitor hears the standby and decides, and nothing that it says arrives.
	s.monitorLink(standby, forward.Cut{Answers: true}, bothWays)
	s.kill(primary)
	s.awaitPromotion(standby)
	require.Less(t, s.status(standby).Epoch, s.mapView().Epoch)
	s.kill("m1")
	s.healMonitor(standby)
	s.start("m1")
	s.awaitPrimary(standby)
	s.moreAcknowledged(20)
	s.rest()
	s.start(primary)
	s.settled()
}

func TestTheMonitorRestartsAndWakesUnderLoad(t *testing.T) {
	s := tell(t, quickExpiry)
	s.write()
	for range 2 {
		s.kill("m1")
		s.start("m1")
		s.awaitView()
		s.moreAcknowledged(20)
	}
	lines := len(s.logged("m1"))
	s.freeze("m1")
	time.Sleep(700 * time.Millisecond) // longer than anything expires
	s.thaw("m1")
	s.await("the monitor notices", func() bool {
		return len(s.said("m1", lines, "monitor was suspended, waiting for heartbeats before judging any node")) > 0
	})
	s.moreAcknowledged(50)
	s.rest()
	s.settled()
}
