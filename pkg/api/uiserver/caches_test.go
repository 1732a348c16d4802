package uiserver

import (
	"context"
	"net/url"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv/redisformat"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/testkit/fakemap"
	"understudy.example/pkg/transport/wire"
)

func TestData_ListsCaches(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := fakemap.New("app1")
		reader := NewDataReader(m, resolveTestMap, nil)
		read := func() []Cache {
			data, err := reader.read(t.Context(), url.Values{"map": {"default"}})
			require.NoError(t, err)
			return data.Caches
		}

		// A frozen primary delays only maps that have a cache.
		reader.MapSize = func(ctx context.Context, _ protocol.MapID, _ string) (wire.MapSize, error) {
			<-ctx.Done()
			return wire.MapSize{}, ctx.Err()
		}
		start := time.Now()
		do(t, m, put(redisformat.CacheKey(1), "malformed"))
		require.Empty(t, read())
		require.Zero(t, time.Since(start))

		do(t, m, put(redisformat.CacheKey(2), "200"))
		do(t, m, put(redisformat.CacheKey(10), "100"))
		require.Equal(t, []Cache{{2, 200, nil}, {10, 100, nil}}, read())
		require.Equal(t, detailTimeout, time.Since(start))

		// The primary's declarations can differ from this replica's.
		reader.MapSize = func(context.Context, protocol.MapID, string) (wire.MapSize, error) {
			return wire.MapSize{Caches: []wire.CacheStatus{{Database: 3, Bytes: 1}, {Database: 10, Bytes: 70}}}, nil
		}
		require.Equal(t, []Cache{{2, 200, nil}, {10, 100, new(int64(70))}}, read())
	})
}
