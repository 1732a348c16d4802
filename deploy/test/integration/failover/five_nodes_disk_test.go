package failover

import (
	"fmt"
	"net/http"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/problem"
)

// failAllocation makes a node fail to allocate journal segments with ENOSPC.
func (f *faultCluster) failAllocation(name string) {
	f.Nodes.ByName[name].Disk.FailAlways("journal prepare", syscall.ENOSPC)
}

// writeBig writes more data than fits in a node's allocated segments.
func (f *faultCluster) writeBig(prefix string) (code problem.Code) {
	for i := 0; i < 10 && code == ""; i++ {
		code = f.Clients.Put(f.LoadTarget, fmt.Sprint(prefix, i), framework.HalfSegmentValue())
	}
	return code
}

// The disks fill up one after another.
func TestFiveNodes_FullDisks(t *testing.T) {
	t.Parallel()
	runFaultCases(t, framework.FiveNodes(), faultCase{
		name: "standby", maxPause: crashedStandbyPause, epoch: 1,
		inject: func(f *faultCluster) {
			f.failAllocation(f.standbys[0])
			require.Empty(f.T, f.writeBig("big-"))
			f.waitInSyncCount(2)
			m := f.MapStatus()
			require.NotContains(f.T, m.InSync, f.standbys[0], "a standby with a full disk must not be promotable")
			require.Equal(f.T, f.standbys[1], f.AllMaps()[m.Name].Failover.Candidate)
			require.Empty(f.T, f.writeBig("more-"), "writes are still accepted")
		},
	}, faultCase{
		name: "primary", maxPause: framework.RequestTimeout,
		inject: func(f *faultCluster) {
			f.failAllocation(f.standbys[0])
			require.Empty(f.T, f.writeBig("big-"))
			f.waitInSyncCount(2)
			f.failAllocation(f.primary)
			require.Empty(f.T, f.writeBig("more-"), "writes wait for the failover")
			require.Equal(f.T, http.StatusOK, f.HTTP.Get(f.LoadTarget, "load-0-0").Status, "reads are still served")
			f.Eventually("the standby with free space is promoted", func() bool { return f.MapStatus().Primary == f.standbys[1] })
			require.Empty(f.T, f.writeBig("room-"))
		},
	}, faultCase{
		name: "all nodes", maxPause: framework.RequestTimeout, epoch: 2, allowRejections: true,
		inject: func(f *faultCluster) {
			for _, name := range f.Nodes.Names() {
				f.failAllocation(name)
			}
			require.NotEmpty(f.T, f.writeBig("big-"))
			time.Sleep(5 * time.Second)
			require.EqualValues(f.T, 2, f.MapStatus().Epoch, "a standby detects a full disk only on allocation, but the primary must not flap")
			require.Equal(f.T, http.StatusOK, f.HTTP.Get(f.LoadTarget, "load-0-0").Status, "reads are still served")
		},
	})
}

// Disks stall on fsync.
func TestFiveNodes_StalledDisks(t *testing.T) {
	t.Parallel()
	stall := func(names func(*faultCluster) []string, check func(*faultCluster)) func(*faultCluster) {
		return func(f *faultCluster) {
			var releases []func()
			for _, name := range names(f) {
				releases = append(releases, f.Nodes.ByName[name].Disk.Stall("journal sync"))
			}
			check(f)
			for _, release := range releases {
				release()
			}
		}
	}
	runFaultCases(t, framework.FiveNodes(), faultCase{
		name: "standby", maxPause: unresponsiveStandbyPause, epoch: 1,
		inject: stall(func(f *faultCluster) []string { return f.standbys[:1] }, func(f *faultCluster) { f.waitInSyncCount(2) }),
	}, faultCase{
		name: "primary and a standby", maxPause: 3 * time.Second, epoch: 2,
		inject: stall(func(f *faultCluster) []string { return []string{f.primary, f.standbys[0]} }, func(f *faultCluster) {
			f.waitNewPrimary()
			require.Equal(f.T, f.standbys[1], f.MapStatus().Primary, "the standby with a healthy disk should be promoted")
		}),
	}, faultCase{
		name: "all replicas", maxPause: 8 * time.Second, epoch: 1,
		inject: stall(func(f *faultCluster) []string { return append(f.standbys, f.primary) }, func(f *faultCluster) { time.Sleep(5 * time.Second) }),
	})
}
