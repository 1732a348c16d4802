package integration

import (
	"context"
	"encoding/json"
	"net/http"
	"os"
	"path/filepath"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/secure"
	"understudy.example/pkg/transport/wire"
	"understudy.example/pkg/understudy"
)

// Two clients, one with a password and one with the cluster secret, keep writing and watching while both credentials
// are rotated. The final failovers force them to reconnect after their credential files have become unusable.
func TestLibrary_ReloadsCredentialFiles(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	withCluster(t, clusterOptions{nodes: 2, secret: true}, func(t *testing.T, c *cluster) {
		c.setLANLatency()
		write := func(file, text string) { require.NoError(t, os.WriteFile(file, []byte(text), 0o600)) }
		password, ca := filepath.Join(c.dir, "password"), c.caFile()
		write(password, c.addUser(wire.UserRequest{Name: "shop", Permission: protocol.PermWrite}).password)
		user, err := understudy.Open(understudy.Options{
			Monitors: []string{monitorAddress}, Dial: c.net.Host("shop").Dial, User: "shop", PasswordFile: password, CAFile: ca,
		})
		require.NoError(t, err)
		defer user.Close()
		root := c.library()
		defer root.Close()
		c.createMap("orders")
		orders, err := root.Map(t.Context(), "orders")
		require.NoError(t, err)
		loads := []*counters{startCounters(c, user, 2), startCounters(c, orders, 1)}

		const path = wire.PathUsers + "/shop" + wire.PathPassword
		for range 3 {
			time.Sleep(100 * time.Millisecond)
			var changed wire.UserResponse
			require.NoError(t, json.Unmarshal(c.admin(http.MethodPost, path, "").body, &changed))
			write(password, changed.Password+"\n")
			require.Empty(t, c.admin(http.MethodDelete, path, "").code(), "revoke the old password immediately")
		}

		next := secure.GenerateSecret()
		for _, lines := range [][]string{{c.secret, next}, {next}} {
			for _, name := range append(c.hosts(), libraryHost, "ca") {
				c.setSecret(name, lines...)
			}
			authorities, err := secure.ReadFile(c.secretFile("ca"))
			require.NoError(t, err)
			if len(authorities) == 2 {
				write(ca, string(authorities[0].PEM())+string(authorities[1].PEM()))
			}
			time.Sleep(3 * time.Second)
		}

		write(password, "shop.half")
		write(ca, "")
		require.NoError(t, os.Remove(c.secretFile(libraryHost)))
		for range 2 {
			primary, _ := c.roles()
			c.crash(primary)
			time.Sleep(500 * time.Millisecond)
			c.start(primary)
			c.waitMaps("both replicas are in sync", fullyReplicated)
		}
		for _, k := range loads {
			k.stop()
		}
	})
}

// A watch retries through outages, so it must not mistake a revoked permission for one.
func TestLibrary_WatchFailsAfterRevocation(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	withCluster(t, clusterOptions{nodes: 2, secret: true}, func(t *testing.T, c *cluster) {
		c.setLANLatency()
		c.createMap("orders")
		c.createMap("other")
		for user, loss := range map[string]struct {
			cause func(path string)
			codes []problem.Code
		}{
			// A request authenticated just before the removal fails with Forbidden.
			"removed": {func(path string) { c.admin(http.MethodDelete, path, "") }, []problem.Code{problem.Unauthenticated, problem.Forbidden}},
			"old": {func(path string) {
				c.admin(http.MethodPost, path+wire.PathPassword, "")
				c.admin(http.MethodDelete, path+wire.PathPassword, "")
			}, []problem.Code{problem.Unauthenticated}},
			"moved": {
				func(string) {
					c.grant("moved", protocol.PermRead, "other")
					c.revoke("moved", "orders")
				},
				[]problem.Code{problem.Forbidden},
			},
		} {
			password := c.addUser(wire.UserRequest{Name: user, Permission: protocol.PermRead, Map: "orders"}).password
			lib, err := understudy.Open(understudy.Options{
				Monitors: []string{monitorAddress}, Dial: c.net.Host(user).Dial, User: user, Password: password, CAFile: c.caFile(),
			})
			require.NoError(t, err)
			defer lib.Close()
			ctx, cancel := context.WithTimeout(t.Context(), 25*time.Second)
			defer cancel()
			orders, err := lib.Map(ctx, "orders")
			require.NoError(t, err)
			var wg sync.WaitGroup
			for _, err = range orders.Watch(ctx, "") {
				if err == nil {
					wg.Go(func() { time.Sleep(time.Second); loss.cause(wire.PathUsers + "/" + user) })
				}
			}
			wg.Wait()
			require.NoError(t, ctx.Err(), "%s: %v", user, err)
			require.Contains(t, loss.codes, problem.CodeOf(err), "%s: %v", user, err)
		}
	})
}
