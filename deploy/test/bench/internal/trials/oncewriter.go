package trials

import (
	"context"
	"math/rand/v2"
	"strconv"
	"sync/atomic"
)

// onceWriter writes keys that are written but once, each under a request key of its
// own where that is possible, and sometimes repeats an older request.
type onceWriter struct {
	*worker
	prefix string
	acked  atomic.Int64 // how many keys were acknowledged: all below this number
	past   []written
}

// written is an acknowledged request.
type written struct {
	id, etag string
}

func (o *onceWriter) name(n int) string { return o.prefix + "once/" + strconv.Itoa(n) }

func (o *onceWriter) step(ctx context.Context) error {
	n := len(o.past)
	req := put(o.name(n), n)
	req.ID = o.id()
	out, err := o.insist(ctx, req)
	if err != nil {
		return err
	}
	if out.unsure && req.ID == "" {
		out.ETag = "" // an earlier copy may come later and give it another
	}
	o.past = append(o.past, written{req.ID, out.ETag})
	o.acked.Store(int64(n + 1))
	o.succeeded()
	if req.ID == "" || !oneIn(4) {
		return nil
	}
	// Mostly a young one, as a network's late copies are.
	old := n - min(n, rand.IntN(1+rand.IntN(100)))
	again := put(o.name(old), old)
	again.ID = o.past[old].id
	return o.repeat(ctx, again, o.past[old].etag)
}

func (o *onceWriter) sample() (key string, least int, greatest func() int) {
	n := int(o.acked.Load()) - 1
	return o.name(max(n, 0)), n, func() int { return max(n, 0) }
}

func (o *onceWriter) expect(found func(key string, value int, etag string)) {
	for n, w := range o.past {
		found(o.name(n), n, w.etag)
	}
}
