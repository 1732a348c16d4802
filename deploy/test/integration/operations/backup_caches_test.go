package operations

import (
	"bytes"
	"fmt"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/client/operations/backup"
	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/kv/redisformat"
)

func putDefault(b *framework.BackupClient, key, value string) {
	b.Do("default", kv.Op{Kind: kv.OpPut, Key: key, Value: value})
}

// fillCaches declares and fills databases 1 and 2, adds presence records, and returns all other contents of the default map.
func fillCaches(b *framework.BackupClient, valueBytes int) map[string]string {
	for _, key := range []string{"a", redisformat.CacheKey(1), redisformat.CacheKey(2), "understudy-redis/db10/key/a", "z"} {
		putDefault(b, key, "16777216")
	}
	others := b.State("default")

	for i := range 8 {
		putDefault(b, fmt.Sprintf("understudy-redis/db%d/key/%d", 1+i%2, i), strings.Repeat("v", valueBytes))
	}
	for i := range 3 {
		putDefault(b, fmt.Sprint(redisformat.PresencePrefix, i), strings.Repeat("v", valueBytes))
	}
	return others
}

func TestBackup_OmitsCachesOfItsRevision(t *testing.T) {
	t.Parallel()
	for _, valueBytes := range []int{1, kv.PageBytes / 2} {
		framework.WithCluster(t, framework.Options{Nodes: 2}, func(t *testing.T, c *framework.Cluster) {
			b := c.Clients.Backup()
			want := fillCaches(b, valueBytes)
			b.OnHalfway("saving", "default", func() { putDefault(b, redisformat.CacheKey(2), "0") })

			file, saved := b.MustSave("default")
			require.Equal(t, []int{1, 2}, saved.Maps[0].OmittedCaches)
			require.Equal(t, len(want), saved.Maps[0].Keys)
			require.Less(t, len(file), 4096)

			b.MustRestore(file, backup.Target{Map: "copy"})
			b.RequireState("copy", want)
		})
	}
}

func TestRestore_EmptiesCachesAndNamesChanges(t *testing.T) {
	t.Parallel()
	framework.WithCluster(t, framework.Options{Nodes: 2}, func(t *testing.T, c *framework.Cluster) {
		b := c.Clients.Backup()
		want := fillCaches(b, 1)
		file, _ := b.MustSave("default")
		putDefault(b, redisformat.CacheKey(2), "0")
		putDefault(b, redisformat.CacheKey(3), "1048576")

		res, err := b.Restore(t.Context(), bytes.NewReader(file), framework.ReplaceDefault)
		require.NoError(t, err)
		b.RequireState("default", want)
		require.Equal(t, []string{
			"database 2 of map default is now a cache of at most 16.0 MiB",
			"database 3 of map default is no longer a cache, because it is not one in the backup",
		}, res.Notes)

		retained := b.State(res.Maps[0].RetainedMap)
		require.NotContains(t, retained, "understudy-redis/db1/key/0")
		require.NotContains(t, retained, redisformat.PresencePrefix+"0")
		require.Contains(t, retained, "understudy-redis/db2/key/1")
	})
}
