package call

import (
	"context"
	"net/http"
	"strconv"
	"strings"
	"time"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/transport/httpx"
	"understudy.example/pkg/understudy"
)

// Store is the subset of the Go library that [Library] uses. It is shared between callers.
type Store interface {
	Get(ctx context.Context, key string, options ...understudy.ReadOption) (understudy.Entry, error)
	Put(ctx context.Context, key string, value []byte, options ...understudy.PutOption) (understudy.Revision, error)
	Increment(ctx context.Context, key string, delta int64, options ...understudy.IncrementOption) (int64, error)
	Touch(ctx context.Context, key string, ttl time.Duration, options ...understudy.WriteOption) (understudy.Entry, error)
}

// Library is a [Caller] that uses the Go library.
type Library struct {
	store   Store
	timeout time.Duration
}

// NewLibrary returns a caller backed by store. The timeout bounds each call.
func NewLibrary(store Store, timeout time.Duration) *Library {
	return &Library{store, timeout}
}

// Close is a no-op, because the shared store is closed by its owner.
func (l *Library) Close() {}

// Call makes one library call, which may retry internally.
func (l *Library) Call(ctx context.Context, req Request) Response {
	// Ignore cancellation, because the outcome of an in-flight write must be known.
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), l.timeout)
	defer cancel()

	switch {
	case req.Method == http.MethodGet:
		return entryResponse(l.store.Get(ctx, req.Key, readOptions(req)...))
	case req.Increment:
		sum, err := l.store.Increment(ctx, req.Key, 1)
		if err != nil {
			return failure(err)
		}
		return Response{Status: http.StatusOK, Body: strconv.AppendInt(nil, sum, 10), MaybeApplied: true}
	case req.Method == http.MethodPost:
		return entryResponse(l.store.Touch(ctx, req.Key, req.TTL))
	}

	revision, err := l.store.Put(ctx, req.Key, req.Body, putOptions(req)...)
	if err != nil {
		return failure(err)
	}
	return Response{Status: http.StatusNoContent, ETag: etag(revision), MaybeApplied: true}
}

func entryResponse(entry understudy.Entry, err error) Response {
	if err != nil {
		return failure(err)
	}
	return Response{Status: http.StatusOK, ETag: etag(entry.Revision), Body: entry.Value, MaybeApplied: true}
}

func etag(r understudy.Revision) string { return `"` + r.String() + `"` }

func readOptions(req Request) []understudy.ReadOption {
	if req.Stale {
		return []understudy.ReadOption{understudy.Stale()}
	}
	return nil
}

func putOptions(req Request) (all []understudy.PutOption) {
	if req.IfMatch != "" {
		at, _ := kv.ParseRevision(strings.Trim(req.IfMatch, `"`)) // on error 0, which matches no key
		all = append(all, understudy.IfRevision(at))
	}
	if req.TTL != 0 {
		all = append(all, understudy.TTL(req.TTL))
	}
	if req.IfAbsent {
		all = append(all, understudy.IfAbsent())
	}
	if req.ID != "" {
		all = append(all, understudy.IdempotencyKey(req.ID))
	}
	return all
}

// failure converts err to a Response. An error without a code has an unknown outcome.
func failure(err error) Response {
	code := problem.CodeOf(err)
	if code == "" {
		return Response{Code: NoResponse, Detail: err.Error(), MaybeApplied: true}
	}
	return Response{
		Status: httpx.Status(code), Code: string(code), Detail: err.Error(),
		Key: understudy.RetryKey(err), MaybeApplied: code == problem.OutcomeUnknown,
	}
}
