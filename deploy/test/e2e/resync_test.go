package e2e

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/test/internal/forward"
)

// smallSnapshots makes nodes take snapshots and trim their journals frequently.
var smallSnapshots = withFlags(nil, []string{"-snapshot-bytes", "65536", "-log-level", "debug"})

// fallBehind kills app2 and writes until app1 has trimmed the records that app2 needs. It then restarts app2 and stalls
// its snapshot transfer.
func (f *fixture) fallBehind() {
	f.t.Helper()
	require.Equal(f.t, 204, f.put(requestTimeout, f.MonitorURL(), "before", "old"))
	// A record's commit is persisted with the next record.
	require.Equal(f.t, 204, f.put(requestTimeout, f.MonitorURL(), "after", "old"))
	f.awaitConverged()
	f.kill("app2")
	f.awaitInSync("app1")
	// A full journal segment is deleted at the second snapshot after it filled up. The first segment may end exactly at
	// app2's position.
	value, n := strings.Repeat("x", 1<<20), 0
	trimmed := func() bool { return len(f.findLogs("app1", 0, "trimmed journal")) > 1 }
	f.await("app1 trims its journal", func() bool {
		require.Equal(f.t, 204, f.put(requestTimeout, f.MonitorURL(), fmt.Sprintf("big-%d", n%3), value))
		n++
		if n > 20 {
			time.Sleep(50 * time.Millisecond) // one snapshot per second
		}
		return trimmed()
	})
	f.forwarders[">app1"].Set(peers, forward.Cut{ResponsesAfter: 100_000})
	f.start("app2")
	f.awaitSnapshotFetch(1)
}

// awaitSnapshotFetch waits until app2 fetches a snapshot for the n-th time.
func (f *fixture) awaitSnapshotFetch(n int) {
	f.t.Helper()
	f.await("app2 fetches a snapshot", func() bool { return len(f.findLogs("app2", 0, fetchingMessage)) == n })
	require.EqualValues(f.t, "catching-up", f.mapReport("app2").State)
}

const fetchingMessage = "cannot catch up from the primary's journal, fetching snapshot"

// requireOldReplica checks that app2 still serves its old data and nothing from the partial snapshot.
func (f *fixture) requireOldReplica() {
	f.t.Helper()
	require.True(f.t, f.hasKey("app2", "before"))
	require.False(f.t, f.hasKey("app2", "big-0"))
}

func TestSnapshotTransfer_SurvivesCrashOfEitherSide(t *testing.T) {
	f := startCluster(t, withForwarders, smallSnapshots)
	f.fallBehind()
	f.requireOldReplica()
	f.kill("app2")
	f.start("app2")
	f.awaitSnapshotFetch(2)
	f.requireOldReplica()
	f.kill("app1")
	f.awaitFailoverBlocked("app1 is down")
	f.requireNoFailover()
	f.requireOldReplica()
	f.forwarders[">app1"].Set(peers, noCut)
	f.start("app1")
	f.checkConsistency()
	require.NotEmpty(t, f.findLogs("app2", 0, "snapshot installed"))
	require.True(t, f.hasKey("app2", "before"))
	require.True(t, f.hasKey("app2", "big-0"))
}

func TestSnapshotTransfer_RetriedAfterStall(t *testing.T) {
	f := startCluster(t, withForwarders, smallSnapshots)
	f.fallBehind()
	f.forwarders[">app1"].Abandon(peers)
	f.forwarders[">app1"].Set(peers, noCut)
	f.checkConsistency()
	require.True(t, f.hasKey("app2", "big-0"))
}
