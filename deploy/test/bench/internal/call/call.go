// Package call sends single requests to a cluster, over HTTP or through the Go library, behind the one interface
// [Caller]. It never repeats a request itself, because the benchmarks count the attempts that fail.
package call

import (
	"context"
	"net/http"
)

// Codes of attempts that no problem document explains.
const (
	NoConnection = "no_connection" // the request has not been sent
	NoResponse   = "no_answer"     // it may have been carried out
)

// Request is a call on one key.
type Request struct {
	Method string // GET or PUT
	Key    string
	Match  string // the entity tag that the key must have; "" for any
	Absent bool   // the key must not exist
	Stale  bool   // read the state as it is
	ID     string // the Idempotency-Key; "" for none
	Body   []byte
}

// Response is how one attempt ended. Body is valid until the next call.
type Response struct {
	Status int    // 0: no answer
	Code   string // why it is no success; "" for a success
	Detail string // the same for people
	Key    string // the Idempotency-Key to ask again with, where the answer names one
	Sent   bool   // the request may have been carried out
	ETag   string
	Node   string // who answered; "" where that is not told
	Body   []byte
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
