package understudy_test

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/understudy"
	"understudy.example/pkg/understudy/understudytest"
)

// requireTTL asserts that key expires in at most want, and less than a second sooner.
func requireTTL(t *testing.T, c *understudy.Client, key string, want time.Duration) {
	t.Helper()
	remaining, expires, err := c.TTL(t.Context(), key)
	require.NoError(t, err)
	require.True(t, expires)
	require.LessOrEqual(t, remaining, want)
	require.Greater(t, remaining, want-time.Second)
}

func TestSession_SlidesUntilItExpires(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, ctx := understudytest.New(t), t.Context()
		_, err := c.Put(ctx, "s", nil, understudy.TTL(9001*time.Millisecond))
		require.NoError(t, err)
		requireTTL(t, c, "s", 10*time.Second)

		time.Sleep(5500 * time.Millisecond)
		revision, err := c.Put(ctx, "s", []byte("cart"), understudy.KeepTTL())
		require.NoError(t, err)
		requireTTL(t, c, "s", 5*time.Second)

		// The retry reads the entry again, and does not restart the TTL.
		for _, want := range []time.Duration{20 * time.Second, 10 * time.Second} {
			entry, err := c.Touch(ctx, "s", 20*time.Second, understudy.IdempotencyKey("once"))
			require.NoError(t, err)
			require.Equal(t, understudy.Entry{Key: "s", Value: []byte("cart"), Revision: revision}, entry)
			requireTTL(t, c, "s", want)
			time.Sleep(10500 * time.Millisecond)
		}

		_, err = c.Touch(ctx, "s", time.Hour)
		require.ErrorIs(t, err, understudy.ErrNotFound)
		_, err = c.Put(ctx, "s", nil, understudy.KeepTTL())
		require.ErrorIs(t, err, understudy.ErrNotFound)
		_, _, err = c.TTL(ctx, "s")
		require.ErrorIs(t, err, understudy.ErrNotFound)
	})
}

func TestIncrement_RetryChangesNeitherSumNorTTL(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cluster := understudytest.NewCluster(t)
		c := cluster.Client()
		cluster.LoseResponse()

		for _, want := range []time.Duration{time.Minute, 50 * time.Second} {
			sum, err := c.Increment(t.Context(), "n", 3, understudy.TTL(time.Minute), understudy.IdempotencyKey("once"))
			require.NoError(t, err)
			require.EqualValues(t, 3, sum)
			requireTTL(t, c, "n", want)
			time.Sleep(10300 * time.Millisecond)
		}
	})
}

func TestList_GroupsKeysIntoFolders(t *testing.T) {
	c := understudytest.New(t)
	v := new("v")
	revision, err := c.Update(t.Context(), map[string]*string{"p/a": v, "p/a/": v, "p/a/1": v, "p/b/c/d": v, "q": v})
	require.NoError(t, err)

	entries, next, err := c.List(t.Context(), "p/", "", 2, understudy.Delimiter("/"))
	require.NoError(t, err)
	require.Equal(t, []understudy.Entry{{Key: "p/a", Value: []byte("v"), Revision: revision}, {Key: "p/a/", IsPrefix: true}}, entries)

	entries, next, err = c.List(t.Context(), "p/", next, 1, understudy.Delimiter("/"))
	require.NoError(t, err)
	require.Equal(t, []understudy.Entry{{Key: "p/b/", IsPrefix: true}}, entries)
	require.Empty(t, next)
}
