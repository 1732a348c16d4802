package replica

import (
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/transport/wire"
)

func TestMemoryFull_FollowsRejections(t *testing.T) {
	withPair(t, func(t *testing.T, _ *fixture, a, b *member) {
		b.setLimits(wire.MemoryLimits{Total: 1 << 30, Maps: 100_000, Explicit: true})
		large := strings.Repeat("x", 60_000)
		isFull := func() bool { return a.replica.Status().MemoryFull.Limit != 0 }
		reject := func() {
			require.Equal(t, problem.OutOfMemory, a.send(t.Context(), put("second", large)).code())
			require.True(t, isFull())
		}

		a.write("first", large)
		require.False(t, isFull())

		reject()
		time.Sleep(20 * time.Second)
		require.False(t, isFull(), "one rejection must not outlast an alert's delay")

		for range 4 {
			reject()
			a.write("small", "v")
			time.Sleep(19 * time.Second)
			require.True(t, isFull(), "infrequent rejections are reported without a gap")
		}
		time.Sleep(42 * time.Second)
		require.False(t, isFull(), "the rejections stopped a minute ago")

		reject()
		a.write("first", "")
		require.True(t, isFull(), "the freed memory may have held the first pages of the rejected write")
	})
}
