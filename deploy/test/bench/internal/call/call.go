// Package call sends single requests to a cluster, over HTTP or through the Go library, behind the common [Caller]
// interface. It never retries, because the benchmarks count failed attempts.
package call

import (
	"context"
	"net/http"
	"time"
)

// Error codes for attempts that did not return a problem document.
const (
	NoConnection = "no_connection" // the request was not sent
	NoResponse   = "no_answer"     // the request may have been executed
)

// Request is an operation on a single key.
type Request struct {
	Method   string // GET, PUT, or POST to increment or touch
	Key      string
	IfMatch  string // required ETag; "" for any
	IfAbsent bool   // the key must not exist
	Stale    bool   // allow a stale read
	ID       string // the Idempotency-Key; "" for none
	Body     []byte

	Increment bool          // a POST adds 1 instead of touching the key
	Limit     bool          // with Increment: count in a rate limiter's script, which only Redis clients can
	Command   []string      // for a Redis client, instead of Key and Body
	TTL       time.Duration // for a touch or a PUT; 0 for none
}

// Response is the outcome of one attempt. Body is valid until the next call.
type Response struct {
	Status       int    // 0 if there was no response
	Code         string // error code; "" on success
	Detail       string // human-readable error
	Key          string // Idempotency-Key to retry with, if the response provides one
	MaybeApplied bool   // the request may have been executed
	ETag         string
	Node         string // responding node; "" if unknown
	Body         []byte
}

// Caller sends requests, one at a time.
type Caller interface {
	Call(ctx context.Context, req Request) Response
	Close()
}

// Success reports whether the attempt succeeded.
func (r Response) Success() bool {
	return r.Status >= http.StatusOK && r.Status < http.StatusMultipleChoices
}
