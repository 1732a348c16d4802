package bubble

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/understudy"
)

// The primary changes more often than the time of a key, and the key ends nevertheless.
func TestAKeyEndsInSpiteOfSwitchovers(t *testing.T) {
	t.Parallel()
	inBubble(t, clusterOptions{nodes: 2}, func(t *testing.T, c *cluster) {
		c.eventually("level 1", func() bool { return c.http.cluster().Level > 0 })
		time.Sleep(time.Second) // The nodes learn of it with their next heartbeat.
		lib := c.library()
		defer lib.Close()
		_, err := lib.Put(t.Context(), "login", nil, understudy.TTL(4*time.Second))
		require.NoError(t, err)
		// It counts from the first switchover, and has the margin of 2 s.
		for _, want := range []error{nil, nil, nil, understudy.ErrNotFound} {
			c.switchover()
			c.waitCopies()
			time.Sleep(1800 * time.Millisecond)
			_, err = lib.Get(t.Context(), "login")
			require.ErrorIs(t, err, want)
		}
	})
}
