package e2e

import (
	"fmt"
	"net/http"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// success lists the status codes that acknowledge a write.
var success = []int{http.StatusOK, http.StatusNoContent}

// startDirectWrites writes keys directly to node. The returned function stops the writes and returns the acknowledged
// keys.
func (f *fixture) startDirectWrites(node string) (acknowledged func() []string) {
	f.t.Helper()
	end, keys := make(chan struct{}), []string{}
	var wg sync.WaitGroup
	wg.Go(func() {
		for n := 0; ; n++ {
			select {
			case <-end:
				return
			case <-time.After(time.Millisecond):
			}
			key := "direct-" + time.Now().Format("150405.000000")
			if status := f.put(time.Second, f.URL(node), key, "x"); status == http.StatusNoContent {
				keys = append(keys, key)
			}
		}
	})
	return func() []string {
		close(end)
		wg.Wait()
		return keys
	}
}

func TestFrozenPrimary_HandlesQueuedRequestsSafely(t *testing.T) {
	f := startCluster(t, shortExpiry)
	f.startLoad()
	primary, standby := f.roles()
	lines := len(f.readLog("m1"))
	f.freeze(primary)
	// These writes queue up in the frozen primary's sockets.
	responses := make(chan int)
	for range 4 {
		go func() { responses <- f.put(requestTimeout, f.URL(primary), "frozen", "lost") }()
	}
	f.awaitTakeover(standby)
	f.awaitWrites(20)
	// So do these reads of a key written after the failover.
	require.Equal(t, http.StatusNoContent, f.put(requestTimeout, f.MonitorURL(), "fresh", "new"))
	reads := make(chan string)
	for range 4 {
		go func() {
			status, body := f.call(requestTimeout, http.MethodGet, f.URL(primary)+"/v1/kv/fresh", "")
			reads <- fmt.Sprint(status, " ", body)
		}()
	}
	retries := f.findLogs("m1", lines, "heartbeat expired, retrying")
	retries = slices.DeleteFunc(retries, func(line map[string]any) bool { return line["subject"] != primary })
	require.GreaterOrEqual(t, len(retries), 3)
	f.awaitFailoverLog(lines)
	f.unfreeze(primary)
	written := false
	for range 4 {
		written = slices.Contains(success, <-responses) || written
		read := <-reads
		require.True(t, read == "200 new" || (!strings.HasPrefix(read, "200") && !strings.HasPrefix(read, "404")), read)
	}
	f.awaitInSync("app1", "app2")
	f.awaitWrites(20)
	f.stopLoad()
	f.checkConsistency()
	require.True(t, !written || (f.hasKey(primary, "frozen") && f.hasKey(standby, "frozen")), "it was acknowledged")
}

func TestPartition_PrimaryFromMonitor(t *testing.T) {
	f := startCluster(t, shortExpiry, withPartitionableLinks)
	f.startLoad()
	primary, standby := f.roles()
	acknowledged := f.startDirectWrites(primary)
	f.partitionFromMonitor(primary)
	f.awaitTakeover(standby)
	f.awaitWrites(20)
	keys := acknowledged()
	for _, key := range []string{"late-1", "late-2", "late-3"} { // the former primary may forward them
		if slices.Contains(success, f.put(200*time.Millisecond, f.URL(primary), key, "x")) {
			keys = append(keys, key)
		}
	}
	f.healMonitor(primary)
	f.awaitInSync("app1", "app2")
	f.stopLoad()
	f.checkConsistency()
	require.Empty(t, f.missingKeys(standby, keys...), "acknowledged writes were lost")
}

func TestPartition_PrimaryFromStandby(t *testing.T) {
	f := startCluster(t, withPartitionableLinks)
	f.startLoad()
	primary, standby := f.roles()
	f.partitionPeers()
	f.awaitInSync(primary)
	f.awaitWrites(20)
	f.await(standby+" is catching up", func() bool { return f.mapReport(standby).State == "catching-up" })
	require.False(t, f.mapStatus().Failover.Possible)
	f.awaitStatusLine("no other replica is in sync")
	f.kill(primary)
	f.awaitFailoverBlocked(primary + " is down")
	f.requireNoFailover()
	f.healPeers()
	f.start(primary)
	f.awaitInSync("app1", "app2")
	f.awaitWrites(20)
	f.stopLoad()
	f.checkConsistency()
}

func TestWrites_RejectedWithTooFewReplicas(t *testing.T) {
	f := startCluster(t, withPartitionableLinks, withFlags([]string{"-min-replicas", "2"}, nil))
	f.startLoad()
	primary, _ := f.roles()
	f.partitionPeers()
	f.awaitInSync(primary)
	status, body := f.call(requestTimeout, http.MethodPut, f.MonitorURL()+"/v1/kv/few", "x")
	require.Equal(t, http.StatusServiceUnavailable, status)
	require.Contains(t, body, `"code":"too_few_replicas"`)
	status, _ = f.call(requestTimeout, http.MethodGet, f.MonitorURL()+"/v1/kv/name", "")
	require.Equal(t, http.StatusOK, status)
	f.healPeers()
	f.awaitInSync("app1", "app2")
	f.awaitWrites(20)
	f.stopLoad()
	f.checkConsistency()
	require.False(t, f.hasKey(primary, "few"))
}

func TestPartition_IsolatedPrimary(t *testing.T) {
	f := startCluster(t, shortExpiry, withPartitionableLinks)
	f.startLoad()
	primary, standby := f.roles()
	acknowledged := f.startDirectWrites(primary)
	f.partitionPeers()
	f.partitionFromMonitor(primary)
	f.awaitTakeover(standby)
	f.awaitWrites(20)
	report := f.mapReport(primary)
	require.Less(t, report.Epoch, f.mapStatus().Epoch)
	keys := acknowledged()
	for range 3 {
		// A request outlives its client, so it may be applied after the partition heals.
		require.NotContains(t, success, f.put(200*time.Millisecond, f.URL(primary), "alone", "x"))
	}
	require.Equal(t, report.Commit, f.mapReport(primary).Commit)
	f.healPeers()
	f.healMonitor(primary)
	f.awaitInSync("app1", "app2")
	f.stopLoad()
	f.checkConsistency()
	require.Empty(t, f.missingKeys(standby, keys...), "acknowledged writes were lost")
}

func TestHalfOpenConnections_AreDetected(t *testing.T) {
	f := startCluster(t, shortExpiry, withPartitionableLinks)
	f.startLoad()
	f.blackholeAll()
	f.awaitWrites(100)
	f.awaitInSync("app1", "app2")
	f.awaitWrites(20)
	f.stopLoad()
	f.checkConsistency()
}

func TestPartition_StandbyFromMonitor(t *testing.T) {
	f := startCluster(t, shortExpiry, withPartitionableLinks)
	f.startLoad()
	_, standby := f.roles()
	f.partitionFromMonitor(standby)
	f.awaitStatusLine("not possible: " + standby + " ")
	f.awaitWrites(20)
	f.healMonitor(standby)
	f.await(standby+" can take over", func() bool { return f.mapStatus().Failover.Possible })
	f.stopLoad()
	f.checkConsistency()
}

func TestPartition_MonitorFromAllNodes(t *testing.T) {
	f := startCluster(t, shortExpiry, withPartitionableLinks)
	primary, standby := f.roles()
	acknowledged := f.startDirectWrites(primary)
	f.partitionFromMonitor(primary)
	f.partitionFromMonitor(standby)
	f.await("the primary is declared down", func() bool { return !f.mapStatus().Failover.Possible && !f.mapStatus().Serving })
	before := f.mapReport(primary).Commit.Seq
	f.await("the data path stays available", func() bool { return f.mapReport(primary).Commit.Seq > before+20 })
	f.healMonitor(standby)
	f.healMonitor(primary)
	f.awaitServing()
	keys := acknowledged()
	require.NotEmpty(t, keys)
	f.checkConsistency()
	require.Empty(t, f.missingKeys(standby, keys...), "acknowledged writes were lost")
}
