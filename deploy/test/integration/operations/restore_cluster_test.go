package operations

import (
	"bytes"
	"context"
	"maps"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/client/operations/backup"
	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/api/uiserver"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/wire"
)

// isRestoring reports whether the status shows an unfinished cluster restore. If so, it also asserts that backups fail.
func isRestoring(b *framework.BackupClient) bool {
	b.C.T.Helper()
	v := uiserver.NewStatus(framework.MonitorName, b.C.HTTP.Cluster(), uiserver.AllPermissions())
	if _, ok := b.C.AllMaps()[wire.ProgressMap]; !ok {
		require.NotContains(b.C.T, v.Summary, "restore")
		return false
	}
	require.Contains(b.C.T, v.Summary, "The restore of the cluster is not finished")
	_, err := b.Save(b.C.T.Context(), new(bytes.Buffer), "")
	require.ErrorContains(b.C.T, err, "the restore of the cluster is not finished")
	return true
}

func mapNames(c *framework.Cluster) []string { return slices.Sorted(maps.Keys(c.AllMaps())) }

// putAll sets the key k to value in each named map.
func putAll(b *framework.BackupClient, value string, names ...string) {
	for _, name := range names {
		b.Do(name, kv.Op{Kind: kv.OpPut, Key: "k", Value: value})
	}
}

func TestClusterRestore_CompletesOrIsReported(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	o := framework.Options{Nodes: 2, Secret: true}
	var file []byte
	framework.WithCluster(t, o, func(_ *testing.T, c *framework.Cluster) {
		c.Network.SetLANLatency()
		bc := c.Clients.Backup()
		c.Admin.CreateMap("orders")
		putAll(bc, "saved", "default", "orders")
		c.Admin.AddUser(wire.UserRequest{Name: "shop", Permission: "write", Map: "orders"})
		file, _ = bc.MustSave("")
	})
	for steps, done := 0, false; !done && !t.Failed(); steps++ {
		framework.WithCluster(t, o, func(t *testing.T, c *framework.Cluster) {
			c.Network.SetLANLatency()
			bc := c.Clients.Backup()
			_, err := killedAfter(bc, steps).Restore(t.Context(), bytes.NewReader(file), backup.Target{})
			done = err == nil
			want := "saved"
			if !done {
				require.ErrorIs(t, err, errKilled)
				if c.Clients.Read("default", "k") == "saved" {
					require.True(t, isRestoring(bc), "after %d steps", steps)
					want = "written since"
					putAll(bc, want, "default")
				}
				_, err = bc.Restore(t.Context(), bytes.NewReader(file), backup.Target{})
				require.NoError(t, err, "after %d steps", steps)
			}
			require.False(t, isRestoring(bc))
			require.Equal(t, []string{"default", "orders"}, mapNames(c))
			require.Equal(t, want, c.Clients.Read("default", "k"))
			require.Equal(t, "saved", c.Clients.Read("orders", "k"))
			_, saved := bc.MustSave("")
			require.Equal(t, 1, saved.Users)
		})
	}
}

// Only the final admin request fails, so the client could still clean up. The backup contains no other map whose
// absence would reveal the incomplete restore.
func TestClusterRestore_FailedCommitStaysInStatus(t *testing.T) {
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		bc := c.Clients.Backup()
		putAll(bc, "saved", "default")
		file, _ := bc.MustSave("")
		requireRejected(bc, file, backup.Target{}, "map is not empty")
		require.False(t, isRestoring(bc))

		bc.Do("default", kv.Op{Kind: kv.OpDelete, Key: "k"})
		failing := bc.Cluster
		failing.Request = func(ctx context.Context, method, path string, message, response any) error {
			if end, ok := message.(wire.EndRestore); ok && !end.Abort {
				return errKilled
			}
			return bc.Request(ctx, method, path, message, response)
		}
		for range 2 {
			_, err := failing.Restore(t.Context(), bytes.NewReader(file), backup.Target{})
			require.ErrorIs(t, err, errKilled)
			require.True(t, isRestoring(bc))
		}
		c.Admin.DeleteMap(wire.ProgressMap)
		require.False(t, isRestoring(bc))
	})
}
