package redisformat

import (
	"fmt"
	"math"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestPageKey_HasFrozenFormat(t *testing.T) {
	for _, n := range []uint64{0, 1, 0xabcdef, 1 << 32, math.MaxUint64} {
		want := fmt.Sprintf("understudy-redis/db15/page/%016x/%016x%x", n, ^n, uint32(n))
		require.Equal(t, want, DatabaseFolder(15).PageKey(n, ^n, uint32(n)))
	}
}
