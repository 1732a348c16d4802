package e2e

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/test/internal/forward"
)

// TestTheMonitorDiesDuringAFailover kills it at moments all over a failover.
func TestTheMonitorDiesDuringAFailover(t *testing.T) {
	f := startCluster(t, quickExpiry)
	f.write()
	for _, after := range []time.Duration{0, 30, 60, 75, 90, 120} {
		before := f.awaitView()
		f.kill(before.Primary)
		time.Sleep(after * time.Millisecond) // where in the failover it dies is the point
		f.kill("m1")
		f.start("m1")
		f.awaitSuccessor(before)
		f.start(before.Primary)
		f.awaitInSync("app1", "app2")
		f.moreAcknowledged(10)
	}
	f.rest()
	f.settled()
}

func TestTheMonitorDiesBetweenDecisionAndOrder(t *testing.T) {
	f := startCluster(t, quickExpiry, links)
	f.write()
	primary, standby := f.roles()
	// The monitor hears the standby and decides, and nothing that it says arrives.
	f.monitorLink(standby, forward.Cut{Answers: true}, bothWays)
	f.kill(primary)
	f.awaitPromotion(standby)
	require.Less(t, f.status(standby).Epoch, f.mapStatus().Epoch)
	f.kill("m1")
	f.healMonitor(standby)
	f.start("m1")
	f.awaitPrimary(standby)
	f.moreAcknowledged(20)
	f.rest()
	f.start(primary)
	f.settled()
}

func TestTheMonitorRestartsAndWakesUnderLoad(t *testing.T) {
	f := startCluster(t, quickExpiry)
	f.write()
	for range 2 {
		f.kill("m1")
		f.start("m1")
		f.awaitView()
		f.moreAcknowledged(20)
	}
	lines := len(f.logged("m1"))
	f.freeze("m1")
	time.Sleep(700 * time.Millisecond) // longer than anything expires
	f.thaw("m1")
	f.await("the monitor notices", func() bool {
		return len(f.said("m1", lines, "monitor was suspended, starting grace period")) > 0
	})
	f.moreAcknowledged(50)
	f.rest()
	f.settled()
}
