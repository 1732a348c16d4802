package failover

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/status/diagnose"
	"understudy.example/pkg/sys/disk"
	"understudy.example/pkg/testkit/testsize"
)

// A switchover alone leaves the slow disk in the in-sync set, whereas the suggested maintenance restores the latency.
func TestSlowDisk_AdviceRestoresLatency(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		writeLatency := func() time.Duration {
			time.Sleep(framework.SettleDelay)
			start := time.Now()
			c.Clients.MustPut("timed", "v")
			return time.Since(start)
		}

		slow, fast := c.Roles()
		framework.SlowFlushes(framework.SlowFlush)(c, slow)
		time.Sleep(framework.SlowDiskDetectionDelay)
		c.AwaitProblem("switch over and continue with one replica and no failover: understudy node maintenance " +
			slow + " on")

		for _, primary := range []string{fast, slow} {
			c.Admin.Switchover()
			require.GreaterOrEqual(t, writeLatency(), framework.SlowFlush)
			require.Equal(t, primary, c.MapStatus().Primary)
		}

		c.Admin.SetMaintenance(slow, true)
		require.Less(t, writeLatency(), framework.SlowFlush/10)
	})
}

// The report must also persist between the probe's writes, or an alert would never fire.
func TestSlowDisk_IsReportedAndClearedWithoutWrites(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		primary, standby := c.Roles()
		time.Sleep(framework.LastWriteDelay)
		c.Disks.SetFlushLatency(primary, framework.SlowFlush)
		c.Disks.SetFlushLatency(standby, framework.SlowFlush)
		time.Sleep(disk.MaxIdle + framework.SlowDiskDetectionDelay)

		for end := time.Now().Add(disk.MaxIdle); time.Now().Before(end); time.Sleep(time.Second) {
			require.Len(t, c.Findings(diagnose.DiskSlow), 2)
		}

		c.Disks.SetFlushLatency(primary, 0)
		c.Disks.SetFlushLatency(standby, 0)
		time.Sleep(disk.MaxIdle + framework.SlowDiskDetectionDelay)
		require.Empty(t, c.Problems())
	})
}
