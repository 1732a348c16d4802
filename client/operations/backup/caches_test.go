package backup

import (
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/kv/redisformat"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/testkit/fakemap"
)

// A cluster restore stages all other maps between reading the declarations and emptying the caches.
func TestEmptyLiveCaches_SparesFormerCaches(t *testing.T) {
	live := fakemap.New("n1")
	write := func(op kv.Op) {
		_, err := live.Txn(t.Context(), &kv.Txn{Then: []kv.Op{op}})
		require.NoError(t, err)
	}
	keyIn := func(database int) string {
		return redisformat.DatabaseFolder(database).KeyPrefix() + "a"
	}
	for database := 1; database <= 3; database++ {
		write(kv.Op{Kind: kv.OpPut, Key: redisformat.CacheKey(database), Value: "1048576"})
		write(kv.Op{Kind: kv.OpPut, Key: keyIn(database)})
	}

	s := stage{cluster: Cluster{Primary: func(protocol.MapID) (kv.Service, func()) { return live, func() {} }}}
	require.NoError(t, s.loadLiveCaches(t.Context()))
	write(kv.Op{Kind: kv.OpDelete, Key: redisformat.CacheKey(2)})
	write(kv.Op{Kind: kv.OpPut, Key: redisformat.CacheKey(3), Value: "0"})
	s.emptyLiveCaches(t.Context())

	state, _ := live.State()
	for database := 1; database <= 3; database++ {
		_, exists := state.Get(keyIn(database))
		require.Equal(t, database != 1, exists, "database %d", database)
	}
}
