package reroute

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
)

// Requests that were stuck, or refused, together do not come back together.
func TestPausesBeforeAnotherAttempt(t *testing.T) {
	require.Zero(t, (&request{}).pause(1))
	for _, x := range []*request{{stuck: true}, {last: problem.Errorf(problem.Overloaded, "full")}} {
		seen := map[time.Duration]bool{}
		for range 100 {
			d := x.pause(1)
			require.GreaterOrEqual(t, d, overloadPause/2)
			require.Less(t, d, 2*overloadPause)
			seen[d] = true
		}
		require.Greater(t, len(seen), 50)
	}
}
