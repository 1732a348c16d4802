package migrate

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"
)

// pendingDigest returns the digest of count pending entries, of which the last has the given owner and idle time.
func pendingDigest(t *testing.T, count int, owner string, idle int64) uint64 {
	var rows []any
	for i := range count - 1 {
		rows = append(rows, []any{fmt.Appendf(nil, "1-%d", i), []byte("worker"), int64(0), int64(1)})
	}
	rows = append(rows, []any{[]byte("2-0"), []byte(owner), idle, int64(1)})

	split := min(count, maxWriteElements)
	s, _ := scriptedProxy(map[string]any{"XPENDING s [] - + 512": rows[:split], "XPENDING s [] 1-512 + 512": rows[split:]})
	r := groupReader{server: s, key: &key{name: "s"}, visit: func([]*key) error { return nil }}
	require.NoError(t, r.readPending(t.Context(), consumerGroup{pendingCount: count}))
	require.Nil(t, r.key.failure)
	return r.key.digest
}

func TestReadPending_DigestsOwnerButNotIdleTime(t *testing.T) {
	for _, count := range []int{maxWriteElements - 1, maxWriteElements, maxWriteElements + 1} {
		digest := pendingDigest(t, count, "a", 0)
		require.Equal(t, digest, pendingDigest(t, count, "a", 1000), count)
		require.NotEqual(t, digest, pendingDigest(t, count, "b", 0), count)
	}
}
