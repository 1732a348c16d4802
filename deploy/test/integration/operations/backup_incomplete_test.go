package operations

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
	"understudy.example/deploy/test/integration/framework"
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
	o := framework.Options{Nodes: 1, Secret: true}
	framework.WithCluster(t, o, func(t *testing.T, c *framework.Cluster) {
		bc := c.Clients.Backup()
		c.Admin.CreateMap("large")
		c.Admin.CreateMap("small")
		c.Admin.AddUser(wire.UserRequest{Name: "ann", Permission: "read", Map: "large"})
		c.Admin.Grant("ann", "write", "small")
		c.Admin.AddUser(wire.UserRequest{Name: "bob", Permission: "read", Map: "small"})
		bc.Fill("default", "a")
		bc.Fill("large", "b")
		bc.Do("small", kv.Op{Kind: kv.OpPut, Key: "k", Value: "v"})
		bc.Primary = func(id protocol.MapID) (kv.Service, func()) {
			primary, end := bc.Lib.Service(id)
			return firstPageOnly{primary}, end
		}
		saved, err := bc.Save(t.Context(), &file, "")
		require.ErrorIs(t, err, backup.ErrIncomplete)
		require.Len(t, saved.Missing, 2)
		require.NoError(t, bc.Record(t.Context(), saved))
		require.Zero(t, c.HTTP.Cluster().LastBackup)
	})
	framework.WithCluster(t, o, func(t *testing.T, c *framework.Cluster) {
		bc := c.Clients.Backup()
		requireRejected(bc, file.Bytes(), backup.Target{Map: "large"}, "the backup is missing map large: the primary is gone")
		requireRejected(bc, file.Bytes(), framework.ReplaceDefault, "the backup is missing map default")
		restored, err := bc.Restore(t.Context(), &file, backup.Target{})
		require.NoError(t, err)
		require.Equal(t, backup.Missing{Map: "large", Reason: "the primary is gone", Users: []string{"ann"}}, restored.Missing[1])
		require.Equal(t, 2, restored.Users)
		require.Contains(t, string(c.Admin.Send(http.MethodGet, wire.PathUsers, "").Body), `"ann","grants":[{"permission":"write","map":"small"}]`)
		require.Equal(t, []string{"default", "small"}, slices.Sorted(maps.Keys(c.AllMaps())))
		require.Empty(t, bc.State("default"))
		bc.RequireState("small", map[string]string{"k": "v"})
	})
}
