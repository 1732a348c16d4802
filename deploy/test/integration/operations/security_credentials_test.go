package operations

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

	"understudy.example/deploy/test/integration/framework"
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
	framework.WithCluster(t, framework.Options{Nodes: 2, Secret: true}, func(t *testing.T, c *framework.Cluster) {
		c.Network.SetLANLatency()
		write := func(file, text string) { require.NoError(t, os.WriteFile(file, []byte(text), 0o600)) }
		password, ca := filepath.Join(c.Dir, "password"), c.CAFile()
		write(password, c.Admin.AddUser(wire.UserRequest{Name: "shop", Permission: protocol.PermWrite}).Password)
		user, err := understudy.Open(understudy.Options{
			Monitors: []string{framework.MonitorAddress}, Dial: c.Net.Host("shop").Dial, User: "shop", PasswordFile: password, CAFile: ca,
		})
		require.NoError(t, err)
		defer user.Close()
		root := c.Clients.Library()
		defer root.Close()
		c.Admin.CreateMap("orders")
		orders, err := root.Map(t.Context(), "orders")
		require.NoError(t, err)
		loads := []*framework.Counters{c.Clients.StartCounters(user, 2), c.Clients.StartCounters(orders, 1)}

		const path = wire.PathUsers + "/shop" + wire.PathPassword
		for range 3 {
			time.Sleep(100 * time.Millisecond)
			var changed wire.UserResponse
			require.NoError(t, json.Unmarshal(c.Admin.Send(http.MethodPost, path, "").Body, &changed))
			write(password, changed.Password+"\n")
			require.Empty(t, c.Admin.Send(http.MethodDelete, path, "").Code(), "revoke the old password immediately")
		}

		next := secure.GenerateSecret()
		for _, lines := range [][]string{{c.Secret, next}, {next}} {
			for _, name := range append(c.Network.Hosts(), framework.LibraryHost, "ca") {
				c.SetSecret(name, lines...)
			}
			authorities, err := secure.ReadFile(c.SecretFile("ca"))
			require.NoError(t, err)
			if len(authorities) == 2 {
				write(ca, string(authorities[0].PEM())+string(authorities[1].PEM()))
			}
			time.Sleep(3 * time.Second)
		}

		write(password, "shop.half")
		write(ca, "")
		require.NoError(t, os.Remove(c.SecretFile(framework.LibraryHost)))
		for range 2 {
			primary, _ := c.Roles()
			c.Nodes.Crash(primary)
			time.Sleep(500 * time.Millisecond)
			c.Nodes.Start(primary)
			c.WaitMaps("both replicas are in sync", framework.FullyReplicated)
		}
		for _, k := range loads {
			k.Stop()
		}
	})
}

// A watch retries through outages, so it must not mistake a revoked permission for one.
func TestLibrary_WatchFailsAfterRevocation(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithCluster(t, framework.Options{Nodes: 2, Secret: true}, func(t *testing.T, c *framework.Cluster) {
		c.Network.SetLANLatency()
		c.Admin.CreateMap("orders")
		c.Admin.CreateMap("other")
		for user, loss := range map[string]struct {
			cause func(path string)
			codes []problem.Code
		}{
			// A request authenticated just before the removal fails with Forbidden.
			"removed": {func(path string) { c.Admin.Send(http.MethodDelete, path, "") }, []problem.Code{problem.Unauthenticated, problem.Forbidden}},
			"old": {func(path string) {
				c.Admin.Send(http.MethodPost, path+wire.PathPassword, "")
				c.Admin.Send(http.MethodDelete, path+wire.PathPassword, "")
			}, []problem.Code{problem.Unauthenticated}},
			"moved": {
				func(string) {
					c.Admin.Grant("moved", protocol.PermRead, "other")
					c.Admin.Revoke("moved", "orders")
				},
				[]problem.Code{problem.Forbidden},
			},
		} {
			password := c.Admin.AddUser(wire.UserRequest{Name: user, Permission: protocol.PermRead, Map: "orders"}).Password
			lib, err := understudy.Open(understudy.Options{
				Monitors: []string{framework.MonitorAddress}, Dial: c.Net.Host(user).Dial, User: user, Password: password, CAFile: c.CAFile(),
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
