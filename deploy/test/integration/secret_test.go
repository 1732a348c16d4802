package integration

import (
	"context"
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"

	"understudy.example/pkg/daemon"
	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/secure"
)

// secretVariable, set to anything, has every test of this package use encryption.
const secretVariable = "UNDERSTUDY_SECRET"

// secretFile returns the secret file of a process or a client.
func (c *cluster) secretFile(name string) string { return filepath.Join(c.dir, "secret-"+name) }

// encryption returns the flags of a process.
func (c *cluster) encryption(name string) daemon.Encryption {
	if !c.opts.secret && os.Getenv(secretVariable) == "" {
		return daemon.Encryption{Insecure: true}
	}
	if _, err := os.Stat(c.secretFile(name)); err != nil {
		c.setSecret(name, c.secret)
	}
	e := daemon.Encryption{SecretFile: c.secretFile(name)}
	if _, err := os.Stat(c.certificateFile(name)); err == nil {
		e.CertFile, e.KeyFile = c.certificateFile(name), c.certificateFile(name)
	}
	return e
}

// certificateFile returns the file with the -tls-cert and -tls-key of a process. Most processes have none.
func (c *cluster) certificateFile(name string) string {
	return filepath.Join(c.dir, "certificate-"+name)
}

func (c *cluster) setSecret(name string, lines ...string) {
	require.NoError(c.t, os.WriteFile(c.secretFile(name), []byte(strings.Join(lines, "\n")), 0o600))
}

// clientDial returns how a client on a host connects.
func (c *cluster) clientDial(host string) secure.Dial {
	dial, file := c.net.Host(host).Dial, c.encryption(host).SecretFile
	if file == "" {
		return dial
	}
	return func(ctx context.Context, network, address string) (net.Conn, error) {
		keys, err := secure.Open(secure.Options{ // each time: the file may have changed
			SecretFile: file, Self: access.Peer{Role: access.RoleClient, Name: "root"}, Dial: dial, Log: zerolog.Nop(),
		})
		if err != nil {
			return nil, err
		}
		return keys.Dial(ctx, network, address)
	}
}

// A secret is replaced one process at a time, while all are used.
func TestSecret_RotationFailsNoRequest(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	withCluster(t, clusterOptions{nodes: 2, secret: true}, func(_ *testing.T, c *cluster) {
		c.requireNoFailedRequest(func(c *cluster, _, _ string) {
			next := secure.NewLine()
			for _, lines := range [][]string{{c.secret, next}, {next}} {
				for _, name := range c.hosts() {
					c.setSecret(name, lines...)
					time.Sleep(4 * time.Second)
				}
			}
		}, 50*time.Millisecond)
	})
}

// All connections end at once with the old line. Where a handshake takes longer than a probe may, that
// must not look like the failure of a node.
func TestSecret_RemovingOldCausesNoFailover(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	withCluster(t, clusterOptions{nodes: 2, secret: true}, func(t *testing.T, c *cluster) {
		c.link("app1", "app2", memnet.Link{Delay: 8 * time.Millisecond})
		for _, name := range c.names() {
			c.link(name, monitorName, memnet.Link{Delay: 15 * time.Millisecond})
		}
		time.Sleep(3 * time.Second)
		before, next := c.mapStatus(), secure.NewLine()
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

// TestChaos_Encrypted is a little of TestChaos with encryption.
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
		c.lanLinks()
		l := c.startLoad("load", 4)
		for range 3 {
			time.Sleep(time.Second)
			primary, standby := c.roles()
			c.crash(primary)
			c.waitInSync(standby)
			c.start(primary)
			c.waitInSync(c.names()...)
		}
		l.stop()
		c.verify()
	})
}
