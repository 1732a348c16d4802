package integration

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/secure"
)

// secretVariable, if set, enables TLS for every test in this package.
const secretVariable = "UNDERSTUDY_SECRET"

// The secret is rotated one process at a time, under load.
func TestSecret_RotationFailsNoRequest(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	withCluster(t, clusterOptions{nodes: 2, secret: true}, func(_ *testing.T, c *cluster) {
		requireNoFailedRequest(c, func(c *cluster, _, _ string) {
			next := secure.GenerateSecret()
			for _, lines := range [][]string{{c.secret, next}, {next}} {
				for _, name := range c.hosts() {
					c.setSecret(name, lines...)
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
	withCluster(t, clusterOptions{nodes: 2, secret: true}, func(t *testing.T, c *cluster) {
		c.setLink("app1", "app2", memnet.Link{Delay: 8 * time.Millisecond})
		for _, name := range c.nodeNames() {
			c.setLink(name, monitorName, memnet.Link{Delay: 15 * time.Millisecond})
		}
		time.Sleep(3 * time.Second)
		before, next := c.mapStatus(), secure.GenerateSecret()
		for _, lines := range [][]string{{c.secret, next}, {next}} {
			for _, name := range c.hosts() {
				c.setSecret(name, lines...)
			}
			time.Sleep(4 * time.Second)
		}
		time.Sleep(time.Second)
		require.Equal(t, before.Epoch, c.mapStatus().Epoch)
		require.Equal(t, before.Version, c.mapStatus().Version, "the standby was always in sync")
	})
}

// TestChaos_Encrypted runs a small sample of TestChaos with TLS.
func TestChaos_Encrypted(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	for seed, o := range []clusterOptions{{nodes: 3}, {nodes: 3, replicas: 2, monitors: 3}} {
		o.secret = true
		withCluster(t, o, func(_ *testing.T, c *cluster) { newChaos(c, uint64(seed)).run() })
	}
}

func TestFailover_WithEncryption(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	withCluster(t, clusterOptions{nodes: 2, monitors: 3, secret: true}, func(t *testing.T, c *cluster) {
		c.setLANLatency()
		l := c.startLoad("load", 4)
		for range 3 {
			time.Sleep(time.Second)
			primary, standby := c.roles()
			c.crash(primary)
			c.waitInSync(standby)
			c.start(primary)
			c.waitInSync(c.nodeNames()...)
		}
		l.stop()
		c.verify()
	})
}
