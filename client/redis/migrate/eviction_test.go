package migrate

import (
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"
)

func TestCountMissing_IgnoresExpiringKeys(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		for ttl, want := range map[int64]int{-2: 0, -1: 1, ttlTolerance - 1: 0, ttlTolerance: 0, ttlTolerance + 1: 1} {
			source, _ := scriptedProxy(map[string]any{"TYPE k": typeString, "PTTL k": ttl})
			target, _ := scriptedProxy(map[string]any{"TYPE k": typeNone, "PTTL k": int64(-2)})
			c := copier{source: source, target: target}

			count, err := c.countMissing(t.Context(), []string{"k"})
			require.NoError(t, err)
			require.Equal(t, want, count, "TTL %d", ttl)
		}
	})
}

func TestCheckSettings_SuggestsCache(t *testing.T) {
	var r Report
	r.checkSettings(map[string]string{"maxmemory_policy": "allkeys-lru", "maxmemory": "1000000"})
	require.Contains(t, r.Problems.Text("problem"), "understudy redis cache")
}
