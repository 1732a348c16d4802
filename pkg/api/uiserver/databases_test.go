package uiserver

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv/redisformat"
	"understudy.example/pkg/testkit/fakemap"
)

func TestKeyCounts_OmitInternalKeysAndReadFew(t *testing.T) {
	const reserved = redisformat.ReservedPrefix
	m := fakemap.New("app1")
	replica := &recordingReplica{Service: m}
	require.Equal(t, make([]int, redisformat.NumDatabases), readData(t, m, "counts=true").Counts)

	for _, prefix := range []string{"a", "z", reserved + "db0/page/", reserved + "db1/page/", reserved + "db15/key/", redisformat.PresencePrefix} {
		for n := range 200 {
			do(t, m, put(fmt.Sprint(prefix, n), "v"))
		}
	}
	do(t, m, put(reserved+"db3/key/k", "v"))

	require.Equal(t, []int{0: 400, 3: 1, 15: 200}, readData(t, replica, "counts=true").Counts)
	require.Less(t, len(replica.entries), 10, "one for each internal folder and each range")
}
