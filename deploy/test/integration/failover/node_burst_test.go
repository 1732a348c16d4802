package failover

import (
	"testing"
	"time"

	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/testkit/testsize"
)

// The standby needs over 500 ms for the queued writes, but acknowledges steadily. The writers must slow down instead of
// losing it.
func TestBurst_KeepsStandbyInSync(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	for name, b := range map[string]struct {
		writers, size, rate int
		standbySync         time.Duration
	}{
		"20 Mbit":     {16, 1e5, 25e5, 40 * time.Millisecond},
		"100 Mbit":    {8, 1e6, 12e6, 40 * time.Millisecond},
		"slower disk": {32, 1e6, 0, 60 * time.Millisecond},
	} {
		t.Run(name, func(t *testing.T) {
			if b.size >= 1e6 {
				testsize.FullOnly(t)
			}
			framework.WithCluster(t, framework.WithLargeSegments(), func(t *testing.T, c *framework.Cluster) {
				primary, standby := c.Roles()
				c.Network.LimitBandwidth(b.rate)
				c.Nodes.ByName[primary].Disk.Slow("journal sync", 40*time.Millisecond)
				c.Nodes.ByName[standby].Disk.Slow("journal sync", b.standbySync)

				c.RequireReplicated(c.Clients.WriteBurst(framework.NodeAt(primary), b.writers, b.size, 2*time.Second))

				c.Nodes.Crash(primary)
				c.WaitInSync(standby)
				c.Clients.MustPut("after", "v")
			})
		})
	}
}
