package trials

import (
	"context"
	"math/rand/v2"
	"strconv"
	"sync/atomic"
)

// onceWriter writes each key exactly once, with an idempotency key if supported, and occasionally replays an earlier
// request.
type onceWriter struct {
	*worker
	prefix string
	acked  atomic.Int64 // number of acknowledged keys, which are numbered from 0
	acks   []ackedWrite
}

// ackedWrite is an acknowledged request.
type ackedWrite struct {
	id, etag string
}

func (o *onceWriter) name(n int) string { return o.prefix + "once/" + strconv.Itoa(n) }

func (o *onceWriter) step(ctx context.Context) error {
	n := len(o.acks)
	req := put(o.name(n), n)
	req.ID = o.id()
	out, err := o.retry(ctx, req)
	if err != nil {
		return err
	}
	if out.ambiguous && req.ID == "" {
		out.ETag = "" // a delayed earlier attempt may still change the ETag
	}
	o.acks = append(o.acks, ackedWrite{req.ID, out.ETag})
	o.acked.Store(int64(n + 1))
	o.recordSuccess()
	if req.ID == "" || !oneIn(4) {
		return nil
	}
	// Prefer recent requests, like duplicates delayed by a network.
	old := n - min(n, rand.IntN(1+rand.IntN(100)))
	replayReq := put(o.name(old), old)
	replayReq.ID = o.acks[old].id
	return o.replay(ctx, replayReq, o.acks[old].etag)
}

func (o *onceWriter) sample() (key string, lower int, upper func() int) {
	n := int(o.acked.Load()) - 1
	return o.name(max(n, 0)), n, func() int { return max(n, 0) }
}

func (o *onceWriter) expect(found func(key string, value int, etag string)) {
	for n, w := range o.acks {
		found(o.name(n), n, w.etag)
	}
}
