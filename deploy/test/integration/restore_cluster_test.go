package integration

import (
	"bytes"
	"context"
	"maps"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/client/operations/backup"
	"understudy.example/pkg/daemon/uiserver"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/wire"
)

// isRestoring reports whether the status shows an unfinished cluster restore. If so, it also asserts that backups fail.
func (b *backupClient) isRestoring() bool {
	b.c.t.Helper()
	v := uiserver.NewStatus(monitorName, b.c.http.cluster(), uiserver.AllPermissions())
	if _, ok := b.c.allMaps()[wire.ProgressMap]; !ok {
		require.NotContains(b.c.t, v.Summary, "restore")
		return false
	}
	require.Contains(b.c.t, v.Summary, "The restore of the cluster is not finished")
	_, err := b.Save(b.c.t.Context(), new(bytes.Buffer), "")
	require.ErrorContains(b.c.t, err, "the restore of the cluster is not finished")
	return true
}

func mapNames(c *cluster) []string { return slices.Sorted(maps.Keys(c.allMaps())) }

// putAll sets the key k to value in each named map.
func (b *backupClient) putAll(value string, names ...string) {
	for _, name := range names {
		b.do(name, kv.Op{Kind: kv.OpPut, Key: "k", Value: value})
	}
}

func TestClusterRestore_CompletesOrIsReported(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	o := clusterOptions{nodes: 2, secret: true}
	var file []byte
	withCluster(t, o, func(_ *testing.T, c *cluster) {
		c.setLANLatency()
		bc := c.backupClient()
		c.createMap("orders")
		bc.putAll("saved", "default", "orders")
		c.addUser(wire.UserRequest{Name: "shop", Permission: "write", Map: "orders"})
		file, _ = bc.save("")
	})
	for steps, done := 0, false; !done && !t.Failed(); steps++ {
		withCluster(t, o, func(t *testing.T, c *cluster) {
			c.setLANLatency()
			bc := c.backupClient()
			_, err := bc.killedAfter(steps).Restore(t.Context(), bytes.NewReader(file), backup.Target{})
			done = err == nil
			want := "saved"
			if !done {
				require.ErrorIs(t, err, errKilled)
				if c.read("default", "k") == "saved" {
					require.True(t, bc.isRestoring(), "after %d steps", steps)
					want = "written since"
					bc.putAll(want, "default")
				}
				_, err = bc.Restore(t.Context(), bytes.NewReader(file), backup.Target{})
				require.NoError(t, err, "after %d steps", steps)
			}
			require.False(t, bc.isRestoring())
			require.Equal(t, []string{"default", "orders"}, mapNames(c))
			require.Equal(t, want, c.read("default", "k"))
			require.Equal(t, "saved", c.read("orders", "k"))
			_, saved := bc.save("")
			require.Equal(t, 1, saved.Users)
		})
	}
}

// Only the final admin request fails, so the client could still clean up. The backup contains no other map whose
// absence would reveal the incomplete restore.
func TestClusterRestore_FailedCommitStaysInStatus(t *testing.T) {
	t.Parallel()
	withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
		bc := c.backupClient()
		bc.putAll("saved", "default")
		file, _ := bc.save("")
		bc.requireRejected(file, backup.Target{}, "map is not empty")
		require.False(t, bc.isRestoring())

		bc.do("default", kv.Op{Kind: kv.OpDelete, Key: "k"})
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
			require.True(t, bc.isRestoring())
		}
		c.deleteMap(wire.ProgressMap)
		require.False(t, bc.isRestoring())
	})
}
