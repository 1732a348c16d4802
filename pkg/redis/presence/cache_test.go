package presence

import (
	"fmt"
	"math"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/testkit/fakemap"
)

func TestCache_IgnoresProxiesBeyondLimits(t *testing.T) {
	news := Record{Channel, "news"}
	stored, _ := encodeBucket(map[Record]int{news: 1})
	size := int64(len(stored))

	m := fakemap.New("app1")
	execute := func(ops ...kv.Op) (*kv.TxnResult, error) { return m.Txn(t.Context(), &kv.Txn{Then: ops}) }
	count := func(c *Cache) int {
		headers, err := execute(ListHeaders())
		require.NoError(t, err)
		peers, err := c.Load(headers.Op(0).Entries, execute)
		require.NoError(t, err)
		return peers.Count(news)
	}

	own := NewRecorder(Options{})
	defer own.Close()
	unlimited := NewCache(own, math.MaxInt64)
	for proxies := 1; proxies <= maxProxies+1; proxies++ {
		id := fmt.Sprintf("%012d", proxies)
		_, err := execute(
			kv.Op{Kind: kv.OpPut, Key: headerPrefix + id},
			kv.Op{Kind: kv.OpPut, Key: bucketKey(id, news.bucket()), Value: string(stored)})
		require.NoError(t, err)

		if proxies >= maxProxies-1 {
			require.Equal(t, min(proxies, maxProxies), count(unlimited))
		}
	}

	// The proxy that reaches the memory limit is the last one read.
	for maxBytes, want := range map[int64]int{2*size - 1: 2, 2 * size: 2, 2*size + 1: 3} {
		require.Equal(t, want, count(NewCache(own, maxBytes)))
	}
}
