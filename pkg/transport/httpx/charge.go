package httpx

import (
	"context"
	"net/http"

	"understudy.example/pkg/sys/quota"
)

// RequestCharge is one HTTP request's charge against its caller's account. Package httpd charges the call before any
// handler runs, and releases everything when the handler returns. The handler adds the bytes. The charge may be used
// only from the handler's goroutine.
type RequestCharge struct {
	quota.Charge
	// MaxBody limits the body size in [ReadBody], regardless of the handler's own limit. 0 means unlimited.
	MaxBody int64
}

type chargeKey struct{}

// WithCharge returns a context that carries c, for [ChargeFromContext].
func WithCharge(ctx context.Context, c *RequestCharge) context.Context {
	return context.WithValue(ctx, chargeKey{}, c)
}

// ChargeFromContext returns the request's charge, or a new unlimited one if ctx carries none.
func ChargeFromContext(ctx context.Context) *RequestCharge {
	if c, ok := ctx.Value(chargeKey{}).(*RequestCharge); ok {
		return c
	}
	return new(RequestCharge)
}

// Resize resizes the charge to exactly bytes. Like [quota.Charge.Add], it waits for quota.
func (c *RequestCharge) Resize(ctx context.Context, bytes int64) error {
	c.ShrinkTo(quota.Bytes, bytes)
	return c.Add(ctx, quota.Bytes, bytes-c.Amount(quota.Bytes))
}

// bodyCopies is a body's memory cost as a multiple of its size: the growing buffer, the final buffer and the decoded
// form.
const bodyCopies = 3

// chargeBody charges r's body before a buffer of the given size is allocated.
//
// A body of known length is charged in full up front. If uploads were charged incrementally, many partial uploads could
// exhaust the account and deadlock.
func (c *RequestCharge) chargeBody(w http.ResponseWriter, r *http.Request, buffer int64) error {
	needed, charged := bodyCopies*max(buffer, r.ContentLength), c.Amount(quota.Bytes)
	if c.TryAdd(quota.Bytes, needed-charged) == nil {
		return nil
	}
	if _, buffered := r.Body.(bufferedBody); !buffered {
		defer ResetBodyDeadline(w) // The wait must not count against the client.
	}
	return c.awaitGrowth(r.Context(), charged/bodyCopies, needed)
}

// awaitGrowth waits until the charge has grown to needed bytes. While waiting, it holds only the bytes already
// allocated, because otherwise waiting requests could hold the entire account and deadlock.
func (c *RequestCharge) awaitGrowth(ctx context.Context, allocated, needed int64) error {
	c.ShrinkTo(quota.Bytes, allocated)
	return c.Resize(ctx, needed)
}

// ValueCost is the maximum memory overhead of one decoded JSON value, in bytes, excluding its text.
const ValueCost = 256

// ReadJSON is like [ReadBody], but also charges for the memory that the handler will need to decode the JSON. That
// depends on the number of values: a document with many short values expands a hundredfold.
func ReadJSON(w http.ResponseWriter, r *http.Request, limit int64) ([]byte, error) {
	text, err := ReadBody(w, r, limit, nil)
	if err != nil {
		return nil, err
	}
	c, needed := ChargeFromContext(r.Context()), 2*int64(len(text))+ValueCost*countValues(text)
	c.ShrinkTo(quota.Bytes, needed)
	if c.TryAdd(quota.Bytes, needed-c.Amount(quota.Bytes)) == nil {
		return text, nil
	}
	return text, c.awaitGrowth(r.Context(), int64(cap(text)), needed)
}

// countValues returns an upper bound on the number of values nested in text, which need not be valid JSON.
func countValues(text []byte) (n int64) {
	inString := false
	for i := 0; i < len(text); i++ {
		switch c := text[i]; {
		case c == '"':
			inString = !inString
		case inString && c == '\\':
			i++
		case !inString && (c == ',' || c == '[' || c == '{'):
			n++
		}
	}
	return n
}
