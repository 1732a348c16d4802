package e2e

import (
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/internal/cluster"
	"understudy.example/deploy/test/internal/isolate"
)

// A small disk holds a few 16 MiB journal segments, or one and a half with the filler file in place.
const (
	smallDisk = 64 << 20
	filler    = 40 << 20
)

// smallDisks mounts a small disk with a filler file on the data directory of each node.
func smallDisks(nodes ...string) func(*fixture, *cluster.Options) {
	return func(f *fixture, o *cluster.Options) {
		if errNoNamespaces != nil {
			f.t.Skipf("small disks unavailable: %v", errNoNamespaces)
		}
		for _, n := range nodes {
			dir := filepath.Join(o.Dir, n)
			require.NoError(f.t, os.MkdirAll(dir, 0o755))
			require.NoError(f.t, isolate.Mount(dir, smallDisk))
			f.t.Cleanup(func() { require.NoError(f.t, isolate.Unmount(dir)) })
			require.NoError(f.t, os.WriteFile(filepath.Join(dir, "filler"), make([]byte, filler), 0o600))
		}
	}
}

// freeDiskSpace deletes the filler files.
func (f *fixture) freeDiskSpace(nodes ...string) {
	f.t.Helper()
	for _, n := range nodes {
		require.NoError(f.t, os.Remove(filepath.Join(f.DataDir(n), "filler")))
	}
}

// overwrite repeatedly overwrites large values at node. It stops when until returns true or a write fails, and returns
// the failed write's response.
func (f *fixture) overwrite(node string, size int, until func() bool) (status int, response string) {
	f.t.Helper()
	value := strings.Repeat("x", size)
	for n := range 10_000 {
		if until() {
			return http.StatusNoContent, ""
		}
		status, response = f.call(requestTimeout, http.MethodPut, fmt.Sprintf("%s/v1/kv/big-%d", f.URL(node), n%3), value)
		if status != http.StatusNoContent {
			return status, response
		}
	}
	require.FailNow(f.t, "the disk does not get full")
	return 0, ""
}

// fillDisk writes to the primary until its disk is full.
func (f *fixture) fillDisk(node string) {
	f.t.Helper()
	for _, size := range []int{1 << 20, 64 << 10, 4 << 10, 256, 1} {
		status, response := f.overwrite(node, size, func() bool { return false })
		require.Equal(f.t, http.StatusInsufficientStorage, status, response)
		require.Contains(f.t, response, `"code":"disk_full"`)
	}
}

// isFull reports whether the node considers its disk full.
func (f *fixture) isFull(node string) bool {
	f.t.Helper()
	hb, err := f.Heartbeat(f.t.Context(), node)
	return err == nil && hb.Disk.Full
}

func TestFullDisk_StandbyLeavesInSyncSet(t *testing.T) {
	f := startCluster(t, smallDisks("app2"))
	f.startLoad()
	// The standby may also leave the in-sync set briefly before that, for being slow.
	status, response := f.overwrite("app1", 1<<20, func() bool { return f.isFull("app2") && len(f.mapStatus().InSync) == 1 })
	require.Equal(t, http.StatusNoContent, status, response)
	require.Equal(t, []string{"app1"}, f.mapStatus().InSync)
	require.NotEmpty(t, f.findLogs("app2", 0, "disk full, rejecting writes"))
	require.False(t, f.mapStatus().Failover.Possible)
	f.awaitWrites(20)
	f.kill("app1")
	f.awaitFailoverBlocked("app1 is down")
	f.requireNoFailover()
	f.start("app1")
	f.awaitPrimary("app1")
	f.awaitWrites(20)
	f.freeDiskSpace("app2")
	f.awaitInSync("app1", "app2")
	require.False(t, f.isFull("app2"))
	f.stopLoad()
	f.checkConsistency()
}

func TestFullDisk_PrimaryIsReplaced(t *testing.T) {
	f := startCluster(t, smallDisks("app1"))
	f.startLoad()
	f.stopLoad()
	status, response := f.overwrite("app1", 1<<20, func() bool { return f.mapStatus().Primary == "app2" })
	// On a stalled host, the failover can take longer than a write waits for it.
	require.Contains(t, []int{http.StatusNoContent, http.StatusInsufficientStorage}, status, response)
	for end := time.Now().Add(time.Second); time.Now().Before(end); {
		status, response := f.call(requestTimeout, http.MethodGet, f.MonitorURL()+"/v1/kv/name", "")
		require.Equal(t, http.StatusOK, status, response)
	}
	f.await("the node with free space takes over", func() bool { return f.mapStatus().Primary == "app2" && f.mapStatus().Serving })
	f.freeDiskSpace("app1")
	f.await("app1 detects the free space", func() bool { return !f.isFull("app1") })
	f.startLoad()
	f.stopLoad()
	f.checkConsistency()
}

// exhaustDiskSpace grows the filler files until the disks are completely full.
func (f *fixture) exhaustDiskSpace(nodes ...string) {
	f.t.Helper()
	for _, n := range nodes {
		file, err := os.OpenFile(filepath.Join(f.DataDir(n), "filler"), os.O_WRONLY|os.O_APPEND, 0o600)
		require.NoError(f.t, err)
		for size := 1 << 20; size > 0; size /= 2 {
			for err = nil; err == nil; {
				_, err = file.Write(make([]byte, size))
			}
			require.ErrorIs(f.t, err, syscall.ENOSPC)
		}
		require.NoError(f.t, file.Close())
	}
}

// Restarts and failovers still work when every disk is completely full.
func TestFullDisk_AllNodesKeepServingReads(t *testing.T) {
	f := startCluster(t, smallDisks("m1", "app1", "app2"))
	f.startLoad()
	f.stopLoad()
	requireServing := func() {
		t.Helper()
		status, response := f.call(requestTimeout, http.MethodGet, f.MonitorURL()+"/v1/kv/name", "")
		require.Equal(t, http.StatusOK, status, response)
	}
	f.exhaustDiskSpace("m1", "app1", "app2")
	for range 3 {
		before := f.mapStatus()
		f.kill(before.Primary)
		if f.awaitSuccessor(before) {
			requireServing()
		}
		f.start(before.Primary)
		f.awaitInSync("app1", "app2")
		f.exhaustDiskSpace("m1", "app1", "app2")
	}
	epoch := f.mapStatus().Epoch
	f.kill("m1", "app1", "app2")
	f.start("m1", "app1", "app2")
	f.await("they are back", func() bool { return f.mapStatus().Epoch > epoch && f.mapStatus().Serving })
	f.awaitInSync("app1", "app2")
	requireServing()

	f.fillDisk(f.mapStatus().Primary)
	requireServing()
	f.freeDiskSpace("m1", "app1", "app2")
	f.await("both nodes have free space", func() bool { return !f.isFull("app1") && !f.isFull("app2") })
	f.awaitInSync("app1", "app2")
	f.startLoad()
	f.stopLoad()
	f.checkConsistency()
}

// A promoted node has no space for its first record, or only just enough.
func TestFullDisk_PrimaryDoesNotFlap(t *testing.T) {
	f := startCluster(t, smallDisks("app1", "app2"))
	f.startLoad()
	f.stopLoad()
	f.fillDisk("app1")
	for range 2 {
		before := f.mapStatus()
		f.kill(before.Primary)
		f.start(before.Primary)
		f.await("the next epoch begins", func() bool { return f.mapStatus().Epoch > before.Epoch })
	}
	f.await("nothing more can be written", func() bool {
		return f.put(time.Second, f.MonitorURL(), "small", "x") != http.StatusNoContent && (f.isFull("app1") || f.isFull("app2"))
	})
	f.awaitStableEpoch()
	f.freeDiskSpace("app1", "app2")
	f.awaitInSync("app1", "app2")
	f.startLoad()
	f.stopLoad()
	f.checkConsistency()
}

// awaitStableEpoch waits until the epoch has been stable for longer than a takeover may last, and verifies that each
// node was promoted at most once.
func (f *fixture) awaitStableEpoch() {
	f.t.Helper()
	first := f.mapStatus().Epoch
	last, since := first, time.Now()
	for time.Since(since) < 2500*time.Millisecond {
		time.Sleep(20 * time.Millisecond)
		if now := f.mapStatus().Epoch; now != last {
			last, since = now, time.Now()
		}
		require.LessOrEqual(f.t, last, first+2)
	}
}
