package operations

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/secure"
)

// The secret is rotated one process at a time, under load.
func TestSecret_RotationFailsNoRequest(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	framework.WithCluster(t, framework.Options{Nodes: 2, Secret: true}, func(_ *testing.T, c *framework.Cluster) {
		c.Clients.RequireNoFailedRequest(func(c *framework.Cluster, _, _ string) {
			next := secure.GenerateSecret()
			for _, lines := range [][]string{{c.Secret, next}, {next}} {
				for _, name := range c.Network.Hosts() {
					c.SetSecret(name, lines...)
					time.Sleep(4 * time.Second)
				}
			}
		}, 50*time.Millisecond)
	})
}

// Removing the old secret closes all connections at once. This must not be mistaken for a node failure, even if a TLS
// handshake takes longer than the probe timeout.
func TestSecret_RemovingOldCausesNoFailover(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	framework.WithCluster(t, framework.Options{Nodes: 2, Secret: true}, func(t *testing.T, c *framework.Cluster) {
		c.Network.SetLink("app1", "app2", memnet.Link{Delay: 8 * time.Millisecond})
		for _, name := range c.Nodes.Names() {
			c.Network.SetLink(name, framework.MonitorName, memnet.Link{Delay: 15 * time.Millisecond})
		}
		time.Sleep(3 * time.Second)
		before, next := c.MapStatus(), secure.GenerateSecret()
		for _, lines := range [][]string{{c.Secret, next}, {next}} {
			for _, name := range c.Network.Hosts() {
				c.SetSecret(name, lines...)
			}
			time.Sleep(4 * time.Second)
		}
		time.Sleep(time.Second)
		require.Equal(t, before.Epoch, c.MapStatus().Epoch)
		require.Equal(t, before.Version, c.MapStatus().Version, "the standby was always in sync")
	})
}

func TestFailover_WithEncryption(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	framework.WithCluster(t, framework.Options{Nodes: 2, Monitors: 3, Secret: true}, func(t *testing.T, c *framework.Cluster) {
		c.Network.SetLANLatency()
		l := c.Clients.StartLoad("load", 4)
		for range 3 {
			time.Sleep(time.Second)
			primary, standby := c.Roles()
			c.Nodes.Crash(primary)
			c.WaitInSync(standby)
			c.Nodes.Start(primary)
			c.WaitInSync(c.Nodes.Names()...)
		}
		l.Stop()
		c.Verify()
	})
}
