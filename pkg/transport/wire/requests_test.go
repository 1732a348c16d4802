package wire

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestLatencyBucket_MatchesBounds(t *testing.T) {
	for latency, element := range map[time.Duration]int{
		-time.Second: 0, 0: 0, 63 * time.Microsecond: 0, 64 * time.Microsecond: 1, 127 * time.Microsecond: 1,
		128 * time.Microsecond: 2, time.Millisecond: 4, 64 * time.Microsecond << 14: 15, time.Hour: 15,
	} {
		require.Equal(t, element, LatencyBucket(latency), latency)
	}
}
