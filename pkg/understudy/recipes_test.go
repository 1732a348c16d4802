package understudy_test

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/understudy"
	"understudy.example/pkg/understudy/understudytest"
)

// This file contains the recipes of README.md verbatim, followed by their tests.

func logIn(ctx context.Context, c *understudy.Client, id, user string) error {
	_, err := c.Put(ctx, "session/"+id, []byte(user), understudy.TTL(30*time.Minute))
	return err
}

func currentUser(ctx context.Context, c *understudy.Client, id string) (string, error) {
	session, err := c.Touch(ctx, "session/"+id, 30*time.Minute)
	return string(session.Value), err // ErrNotFound after expiry or logout
}

func followFlags(ctx context.Context, c *understudy.Client, publish func(map[string]bool)) error {
	flags := map[string]bool{}
	for event, err := range c.Watch(ctx, "flags/") {
		if err != nil {
			return err
		}

		if event.Reset {
			clear(flags)
		}
		for _, change := range event.Changes {
			flags[change.Key] = string(change.Value) == "on"
		}
		if !event.Snapshot || event.Complete {
			publish(maps.Clone(flags))
		}
	}
	return nil
}

func nextInvoice(ctx context.Context, c *understudy.Client) (int64, error) {
	return c.Increment(ctx, "invoices", 1)
}

func allow(ctx context.Context, c *understudy.Client, user string, now time.Time) (bool, error) {
	key := fmt.Sprintf("rate/%s/%d", user, now.Unix()/60)
	count, err := c.Increment(ctx, key, 1, understudy.TTL(2*time.Minute))
	return err == nil && count <= 100, err
}

func lead(ctx context.Context, c *understudy.Client, work func(context.Context) error) error {
	lock, err := c.Lock(ctx, "leader")
	if err != nil {
		return err
	}
	return errors.Join(work(lock.Context()), lock.Unlock())
}

func TestRecipe_SlidingSession(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := understudytest.New(t)
		require.NoError(t, logIn(t.Context(), c, "7", "ada"))
		time.Sleep(5 * time.Second)

		user, err := currentUser(t.Context(), c, "7")
		require.NoError(t, err)
		require.Equal(t, "ada", user)
		requireTTL(t, c, "session/7", 30*time.Minute)

		_, err = currentUser(t.Context(), c, "8")
		require.ErrorIs(t, err, understudy.ErrNotFound)
	})
}

func TestRecipe_FeatureFlags(t *testing.T) {
	c := understudytest.New(t)
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	_, err := c.Put(ctx, "flags/a", []byte("on"))
	require.NoError(t, err)

	var seen []bool
	err = followFlags(ctx, c, func(flags map[string]bool) {
		seen = append(seen, flags["flags/a"])
		if len(seen) == 1 {
			require.NoError(t, c.Delete(ctx, "flags/a"))
		} else {
			cancel()
		}
	})
	require.ErrorIs(t, err, context.Canceled)
	require.Equal(t, []bool{true, false}, seen)
}

func TestRecipe_Counter(t *testing.T) {
	c := understudytest.New(t)
	for i := range int64(2) {
		number, err := nextInvoice(t.Context(), c)
		require.NoError(t, err)
		require.Equal(t, i+1, number)
	}
}

func TestRecipe_RateLimiter(t *testing.T) {
	c := understudytest.New(t)
	for i := range int64(121) { // two requests a second, the last in the next minute
		allowed, err := allow(t.Context(), c, "ada", time.Unix(i/2, 0))
		require.NoError(t, err)
		require.Equal(t, i < 100 || i == 120, allowed, i)
	}
}

func TestRecipe_Leader(t *testing.T) {
	c := understudytest.New(t)
	for range 2 {
		err := lead(t.Context(), c, func(ctx context.Context) error {
			_, err := c.TryLock(ctx, "leader")
			return err
		})
		require.ErrorIs(t, err, understudy.ErrLocked)
	}
}
