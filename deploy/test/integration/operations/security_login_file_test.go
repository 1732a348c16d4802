package operations

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/understudy"
)

// An application configured with only a login file starts just as a machine fails, and again after the cluster has
// detected the failure.
func TestLoginFile_ToleratesAnyMachineFailure(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	for _, fault := range []string{"crashes", "loses power", "hangs"} {
		for _, role := range []string{"monitor", "primary", "standby"} {
			t.Run("the "+role+" "+fault, func(t *testing.T) {
				t.Parallel()
				framework.WithCluster(t, framework.Options{Nodes: 2, Secret: true}, func(t *testing.T, c *framework.Cluster) {
					c.Network.SetLANLatency()
					c.Admin.CreateMap("orders")
					file := c.Admin.LoginFile("shop", "")
					primary, standby := c.Roles()
					host := map[string]string{"monitor": framework.MonitorName, "primary": primary, "standby": standby}[role]
					switch {
					case fault == "hangs":
						c.Freeze(host)
					case role == "monitor" && fault == "crashes":
						c.Monitors.CrashFirst()
					case role == "monitor":
						c.Net.PowerOff(host)
						_ = c.Monitors.ByName[host].Stop() // the exit error of a crash is irrelevant
					case fault == "crashes":
						c.Nodes.Crash(host)
					default:
						c.Nodes.PowerOff(host)
					}
					for _, limit := range []time.Duration{2500 * time.Millisecond, 1200 * time.Millisecond} {
						ctx, cancel := context.WithTimeout(t.Context(), limit)
						defer cancel()
						startProgram(ctx, c, file)
						time.Sleep(time.Second)
					}
				})
			})
		}
	}
}

func TestLoginFile_SelectsMap(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithCluster(t, framework.Options{Nodes: 2, Secret: true}, func(t *testing.T, c *framework.Cluster) {
		c.Network.SetLANLatency()
		c.Admin.CreateMap("orders")
		ctx, file := t.Context(), c.Admin.LoginFile("shop", "orders")
		open := func() *understudy.Client {
			lib, err := understudy.Open(understudy.Options{LoginFile: file, Dial: c.Net.Host(framework.LibraryHost).Dial})
			require.NoError(t, err)
			require.Zero(t, lib.Revision())
			require.NoError(t, lib.ConnectionError())
			return lib
		}
		lib, late, closed := open(), open(), open()
		defer lib.Close()
		defer late.Close()
		closed.Close()
		_, err := closed.Get(ctx, "k")
		require.ErrorIs(t, err, understudy.ErrClosed)

		// Every kind of request goes to the file's map, the only one that the user can access.
		lock, err := lib.Lock(ctx, "job")
		require.NoError(t, err)
		require.NoError(t, lock.Unlock())
		revision, err := lib.Put(ctx, "k", []byte("v"))
		require.NoError(t, err)
		require.Equal(t, revision, lib.Revision())
		for event, err := range lib.Watch(ctx, "k") {
			require.NoError(t, err)
			if event.Complete {
				require.Len(t, event.Changes, 1)
				break
			}
		}

		// A failed lookup neither falls back to the default map nor is cached.
		c.Admin.Revoke("shop", "orders")
		c.Admin.Grant("shop", protocol.PermWrite, protocol.DefaultMapName)
		_, err = late.Put(ctx, "k", nil)
		require.Equal(t, problem.Forbidden, problem.CodeOf(err), "%v", err)
		c.Admin.Grant("shop", protocol.PermWrite, protocol.AllMaps)
		c.Admin.DeleteMap("orders")
		_, err = late.Put(ctx, "k", nil)
		require.ErrorIs(t, err, understudy.ErrNoSuchMap)
		c.Admin.CreateMap("orders")
		_, err = late.Put(ctx, "k", nil)
		require.NoError(t, err)

		defaultMap, err := late.Map(ctx, protocol.DefaultMapName)
		require.NoError(t, err)
		_, err = defaultMap.Get(ctx, "k")
		require.ErrorIs(t, err, understudy.ErrNotFound)
		_, err = lib.Get(ctx, "k")
		require.ErrorIs(t, err, understudy.ErrNoSuchMap, "a client stays with the map that it found")
	})
}

// startProgram opens the library with a login file and writes to the maps "default" and "orders".
func startProgram(ctx context.Context, c *framework.Cluster, loginFile string) {
	start := time.Now()
	lib, err := understudy.Open(understudy.Options{LoginFile: loginFile, Dial: c.Net.Host(framework.LibraryHost).Dial})
	require.NoError(c.T, err)
	defer lib.Close()
	for _, name := range []string{"orders", protocol.DefaultMapName} {
		m, err := lib.Map(ctx, name)
		require.NoError(c.T, err)
		_, err = m.Put(ctx, "started", nil)
		require.NoError(c.T, err)
	}
	c.T.Logf("application started after %s", time.Since(start))
}
