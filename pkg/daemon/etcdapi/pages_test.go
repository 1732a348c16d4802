package etcdapi

import (
	"context"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
)

// countedPages counts the pages that are not closed, and calls read after each read.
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

func TestALockThatIsGivenUpClosesItsPage(t *testing.T) {
	queue(t, func(t *testing.T, q *queues) {
		q.put("l/1=")
		ctx, giveUp := context.WithCancel(t.Context())
		pages := &countedPages{Service: q.data, read: giveUp}
		q.api.opts.Service = pages
		_, err := queueService{API: q.api}.enqueue(ctx, t.Context(), []byte("l"), 1, nil)
		require.ErrorIs(t, err, context.Canceled)
		require.Zero(t, pages.open)
	})
}
