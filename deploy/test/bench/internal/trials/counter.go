package trials

import (
	"context"
	"fmt"
	"net/http"
	"strconv"
	"sync/atomic"

	"understudy.example/deploy/test/bench/internal/call"
)

// counter increments a key with compare-and-swap. It is the key's only writer, so a failed precondition indicates a
// lost or duplicated write.
type counter struct {
	*worker
	key string

	acked     atomic.Int64 // latest acknowledged value; 0 if none
	attempted atomic.Int64 // latest value that may have been applied
	etag      string       // ETag of the acknowledged value
}

// step increments the counter once. Half of the writes carry an idempotency key, and some of those are replayed.
func (c *counter) step(ctx context.Context) error {
	n := int(c.acked.Load()) + 1
	c.attempted.Store(int64(n))
	id := ""
	if oneIn(2) {
		id = c.id()
	}
	req, err := c.increment(ctx, n, id)
	if err != nil || req.ID == "" || !oneIn(4) || int(c.acked.Load()) != n {
		return err
	}
	return c.replay(ctx, req, c.etag)
}

// increment writes n, conditional on the value still being n-1, and retries until the write is acknowledged.
func (c *counter) increment(ctx context.Context, n int, id string) (req call.Request, err error) {
	for {
		req = put(c.key, n)
		req.IfMatch, req.IfAbsent, req.ID = c.etag, c.etag == "", id
		out, err := c.retry(ctx, req, http.StatusPreconditionFailed)
		if err != nil {
			return req, err
		}
		if out.Success() {
			c.etag = out.ETag
			c.acked.Store(int64(n))
			c.recordSuccess()
			return req, nil
		}
		if !out.ambiguous {
			c.recordFailure(req, out.Response)
		}
		retry, err := c.resolveConflict(ctx, n, out.ambiguous)
		if err != nil || !retry {
			return req, err
		}
		id = "" // the key was consumed by the failed attempt
	}
}

// resolveConflict determines why the precondition for n failed: either an earlier attempt was applied, or a guarantee
// was violated.
func (c *counter) resolveConflict(ctx context.Context, n int, ambiguous bool) (retry bool, err error) {
	out, err := c.retry(ctx, get(c.key), http.StatusNotFound)
	if err != nil {
		return false, err
	}
	before := int(c.acked.Load())
	if out.Status == http.StatusNotFound {
		c.etag = ""
		c.lost = append(c.lost, fmt.Sprintf("%s: value %d is gone", c.key, before))
		return true, nil
	}
	c.etag = out.ETag
	value, err := strconv.Atoi(string(out.Body))
	switch {
	case err != nil:
		return false, fmt.Errorf("%s holds %q, which was never written", c.key, out.Body)
	case value == n && ambiguous:
		c.acked.Store(int64(n))
		c.recordSuccess()
		return false, nil
	case value >= before:
		c.duplicated = append(c.duplicated, fmt.Sprintf("%s: value %d was applied twice, or despite a rejection", c.key, value))
		c.acked.Store(int64(value))
		return value != n, nil
	}
	c.lost = append(c.lost, fmt.Sprintf("%s: value %d is back to %d", c.key, before, value))
	return true, nil
}

func (c *counter) sample() (key string, lower int, upper func() int) {
	lower = int(c.acked.Load())
	if lower == 0 {
		lower = -1 // the key may not exist yet
	}
	return c.key, lower, func() int { return int(c.attempted.Load()) }
}

func (c *counter) expect(found func(key string, value int, etag string)) {
	if n := int(c.acked.Load()); n > 0 {
		found(c.key, n, c.etag)
	}
}
