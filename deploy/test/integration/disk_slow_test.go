package integration

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/diagnose"
	"understudy.example/pkg/sys/disk"
	"understudy.example/pkg/testkit/testsize"
)

const (
	// slowFlush is slow enough to be reported, but lets a standby stay in sync.
	slowFlush = 150 * time.Millisecond
	// slowDiskDetectionDelay is long enough for a node to confirm a change in its disk's speed after one flush.
	slowDiskDetectionDelay = 35 * time.Second
)

func setFlushLatency(c *cluster, name string, latency time.Duration) {
	c.nodes[name].disk.Slow("journal sync", latency)
	c.nodes[name].disk.Slow("disk probe", latency/2) // A probe makes two delayed calls.
}

// slowFlushes returns a fault that delays a node's flushes. One write reveals it sooner than the disk probe would.
func slowFlushes(latency time.Duration) func(*cluster, string) {
	return func(c *cluster, name string) {
		time.Sleep(lastWriteDelay + settleDelay) // Keep earlier, fast flushes out of the average.
		setFlushLatency(c, name, latency)
		c.mustPut("flush", "v")
	}
}

func delayOneFlush(c *cluster, name string) {
	slowFlushes(3*slowFlush)(c, name)
	setFlushLatency(c, name, 0)
}

// A switchover alone leaves the slow disk in the in-sync set, whereas the suggested maintenance restores the latency.
func TestSlowDisk_AdviceRestoresLatency(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
		writeLatency := func() time.Duration {
			time.Sleep(settleDelay)
			start := time.Now()
			c.mustPut("timed", "v")
			return time.Since(start)
		}

		slow, fast := c.roles()
		slowFlushes(slowFlush)(c, slow)
		time.Sleep(slowDiskDetectionDelay)
		c.awaitProblem("switch over and continue with one replica and no failover: understudy node maintenance " +
			slow + " on")

		for _, primary := range []string{fast, slow} {
			c.switchover()
			require.GreaterOrEqual(t, writeLatency(), slowFlush)
			require.Equal(t, primary, c.mapStatus().Primary)
		}

		c.setMaintenance(slow, true)
		require.Less(t, writeLatency(), slowFlush/10)
	})
}

// The report must also persist between the probe's writes, or an alert would never fire.
func TestSlowDisk_IsReportedAndClearedWithoutWrites(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
		primary, standby := c.roles()
		time.Sleep(lastWriteDelay)
		setFlushLatency(c, primary, slowFlush)
		setFlushLatency(c, standby, slowFlush)
		time.Sleep(disk.MaxIdle + slowDiskDetectionDelay)

		for end := time.Now().Add(disk.MaxIdle); time.Now().Before(end); time.Sleep(time.Second) {
			require.Len(t, c.findings(diagnose.DiskSlow), 2)
		}

		setFlushLatency(c, primary, 0)
		setFlushLatency(c, standby, 0)
		time.Sleep(disk.MaxIdle + slowDiskDetectionDelay)
		require.Empty(t, c.problems())
	})
}
