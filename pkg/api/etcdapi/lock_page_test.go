package etcdapi

import (
	"context"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
)

// countedPages counts open pages, and calls read after each Range.
type countedPages struct {
	kv.Service
	open int
	read func()
}

func (c *countedPages) Range(ctx context.Context, r *kv.RangeRequest) (*kv.RangeResult, error) {
	res, err := c.Service.Range(ctx, r)
	if err == nil {
		c.open++
		res.Free = func() { c.open-- }
	}
	c.read()
	return res, err
}

func TestLock_CancelClosesPage(t *testing.T) {
	withLockFixture(t, func(t *testing.T, f *lockFixture) {
		f.put("l/1=")
		ctx, cancel := context.WithCancel(t.Context())
		pages := &countedPages{Service: f.data, read: cancel}
		f.api.opts.Service = pages
		_, err := queueService{API: f.api}.enqueue(ctx, t.Context(), []byte("l"), 1, nil)
		require.ErrorIs(t, err, context.Canceled)
		require.Zero(t, pages.open)
	})
}
