package executor_test

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/redis/executor"
)

func TestClock_FollowsWallClockWithoutRepeating(t *testing.T) {
	const start, second = 1e15, 1e6

	var c executor.Clock
	for _, step := range []struct {
		event      string
		wall, want int64 // in microseconds
	}{
		{"first reading", start, start},
		{"same microsecond", start, start + 1},
		{"wall clock catches up", start + 1, start + 2},
		{"wall clock overtakes", start + 10, start + 10},
		{"short step back", start - second/2, start + 11},
		{"further short step back", start - second, start - second},
		{"long step back", start - 3600*second, start - 3600*second},
		{"same microsecond after it", start - 3600*second, start - 3600*second + 1},
		{"step forward", start + second, start + second},
	} {
		got := c.Next(func() time.Time { return time.UnixMicro(step.wall) })
		require.Equal(t, step.want, got.UnixMicro(), step.event)
	}
}
