package integration

import (
	"bytes"
	"context"
	"errors"
	"maps"
	"net/http"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/client/operations/backup"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/wire"
)

// firstPageOnly simulates a primary that fails after the first page of a map.
type firstPageOnly struct{ kv.Service }

func (f firstPageOnly) Range(ctx context.Context, r *kv.RangeRequest) (*kv.RangeResult, error) {
	if r.Key != "" {
		return nil, errors.New("the primary is gone")
	}
	return f.Service.Range(ctx, r)
}

func TestBackup_ContinuesAfterMapFails(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	var file bytes.Buffer
	o := clusterOptions{nodes: 1, secret: true}
	withCluster(t, o, func(t *testing.T, c *cluster) {
		bc := c.backupClient()
		c.createMap("large")
		c.createMap("small")
		c.addUser(wire.UserRequest{Name: "ann", Permission: "read", Map: "large"})
		c.grant("ann", "write", "small")
		c.addUser(wire.UserRequest{Name: "bob", Permission: "read", Map: "small"})
		bc.fill("default", "a")
		bc.fill("large", "b")
		bc.do("small", kv.Op{Kind: kv.OpPut, Key: "k", Value: "v"})
		bc.Primary = func(id protocol.MapID) (kv.Service, func()) {
			primary, end := bc.lib.Service(id)
			return firstPageOnly{primary}, end
		}
		saved, err := bc.Save(t.Context(), &file, "")
		require.ErrorIs(t, err, backup.ErrIncomplete)
		require.Len(t, saved.Missing, 2)
		require.NoError(t, bc.Record(t.Context(), saved))
		require.Zero(t, c.http.cluster().LastBackup)
	})
	withCluster(t, o, func(t *testing.T, c *cluster) {
		bc := c.backupClient()
		bc.requireRejected(file.Bytes(), backup.Target{Map: "large"}, "the backup is missing map large: the primary is gone")
		bc.requireRejected(file.Bytes(), replaceDefault, "the backup is missing map default")
		restored, err := bc.Restore(t.Context(), &file, backup.Target{})
		require.NoError(t, err)
		require.Equal(t, backup.Missing{Map: "large", Reason: "the primary is gone", Users: []string{"ann"}}, restored.Missing[1])
		require.Equal(t, 2, restored.Users)
		require.Contains(t, string(c.admin(http.MethodGet, wire.PathUsers, "").body), `"ann","grants":[{"permission":"write","map":"small"}]`)
		require.Equal(t, []string{"default", "small"}, slices.Sorted(maps.Keys(c.allMaps())))
		require.Empty(t, bc.state("default"))
		bc.requireState("small", map[string]string{"k": "v"})
	})
}
