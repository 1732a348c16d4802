package e2e

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/test/internal/forward"
)

// TestMonitor_CrashDuringFailover kills the monitor at various points during a failover.
func TestMonitor_CrashDuringFailover(t *testing.T) {
	f := startCluster(t, shortExpiry)
	f.startLoad()
	for _, after := range []time.Duration{0, 30, 60, 75, 90, 120} {
		before := f.awaitServing()
		f.kill(before.Primary)
		time.Sleep(after * time.Millisecond) // selects the phase of the failover
		f.kill("m1")
		f.start("m1")
		f.awaitSuccessor(before)
		f.start(before.Primary)
		f.awaitInSync("app1", "app2")
		f.awaitWrites(10)
	}
	f.stopLoad()
	f.checkConsistency()
}

func TestMonitor_CrashBeforeAssignmentIsDelivered(t *testing.T) {
	f := startCluster(t, shortExpiry, withForwarders)
	f.startLoad()
	primary, standby := f.roles()
	// The monitor receives the standby's heartbeats and promotes it, but none of its messages reach the standby.
	f.setMonitorLink(standby, forward.Cut{Responses: true}, bothWays)
	f.kill(primary)
	f.awaitPromotion(standby)
	require.Less(t, f.mapReport(standby).Epoch, f.mapStatus().Epoch)
	f.kill("m1")
	f.healMonitor(standby)
	f.start("m1")
	f.awaitPrimary(standby)
	f.awaitWrites(20)
	f.stopLoad()
	f.start(primary)
	f.checkConsistency()
}

func TestMonitor_RestartsAndResumesUnderLoad(t *testing.T) {
	f := startCluster(t, shortExpiry)
	f.startLoad()
	for range 2 {
		f.kill("m1")
		f.start("m1")
		f.awaitServing()
		f.awaitWrites(20)
	}
	lines := len(f.readLog("m1"))
	f.freeze("m1")
	time.Sleep(700 * time.Millisecond) // longer than any expiry
	f.unfreeze("m1")
	f.await("the monitor notices", func() bool {
		return len(f.findLogs("m1", lines, "monitor was suspended, starting grace period")) > 0
	})
	f.awaitWrites(50)
	f.stopLoad()
	f.checkConsistency()
}
