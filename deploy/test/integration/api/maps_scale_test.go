package api

import (
	"context"
	"net"
	"os"
	"strconv"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/daemon"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/wire"
)

// The primary of many maps dies. All of them must fail over as fast as a single map.
//
// Set UNDERSTUDY_ALL=1 and UNDERSTUDY_MAPS=1000 and use -v to measure the CPU time per map, summed over all processes.
// Computation takes no virtual time, so this figure is what determines the real duration of a 1,000-map failover.
func TestManyMaps_FailOverTogether(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	count, err := strconv.Atoi(os.Getenv("UNDERSTUDY_MAPS"))
	if err != nil {
		count = 40
	}
	framework.WithCluster(t, twoReplicasOnThreeNodes(), func(t *testing.T, c *framework.Cluster) {
		c.Admin.CreateMaps(count)
		time.Sleep(2 * time.Second)
		lost := 0
		for _, m := range c.AllMaps() {
			if m.Primary == "app1" {
				lost++
			}
		}
		require.GreaterOrEqual(t, lost, count/4)
		start, used := time.Now(), cpuTime()
		c.Nodes.Crash("app1")
		c.WaitMaps("all maps are serving", func(m wire.MapStatus) bool { return m.Serving && m.Primary != "app1" })
		require.Less(t, time.Since(start), 250*time.Millisecond)
		t.Logf("%d maps failed over, using %s of CPU time each", lost, (cpuTime()-used)/time.Duration(lost))
	})
}

// cpuTime returns the total CPU time used by this process.
func cpuTime() time.Duration {
	var u syscall.Rusage
	_ = syscall.Getrusage(syscall.RUSAGE_SELF, &u)
	return time.Duration(u.Utime.Nano() + u.Stime.Nano())
}

// With many maps, the standbys must not each redial a dead primary twenty times per second.
func TestManyMaps_StandbysBackOffFromDeadPrimary(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	const count = 100
	var dials atomic.Int64
	o := framework.TwoNodes()
	o.Network = func(_ string, n daemon.Network) daemon.Network {
		dial := n.Dial
		n.Dial = func(ctx context.Context, network, to string) (net.Conn, error) {
			if to == framework.NodeAt("app1") {
				dials.Add(1)
			}
			return dial(ctx, network, to)
		}
		return n
	}
	framework.WithCluster(t, o, func(t *testing.T, c *framework.Cluster) {
		c.Admin.CreateMaps(count)
		var standbys int64
		for _, m := range c.AllMaps() {
			if m.Primary == "app1" {
				standbys++
			}
		}
		c.Monitors.CrashFirst()
		dials.Store(0)
		c.Nodes.Crash("app1")
		time.Sleep(time.Second)
		require.Less(t, dials.Load(), standbys*12)
	})
}
