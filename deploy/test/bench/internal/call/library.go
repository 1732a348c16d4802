package call

import (
	"context"
	"net/http"
	"strings"
	"time"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/transport/web"
	"understudy.example/pkg/understudy"
)

// Store is the part of the Go library that [Library] uses. Many callers share one.
type Store interface {
	Get(ctx context.Context, key string, options ...understudy.ReadOption) (understudy.Entry, error)
	Put(ctx context.Context, key string, value []byte, options ...understudy.PutOption) (understudy.Revision, error)
}

// Library is a [Caller] that uses the Go library.
type Library struct {
	store   Store
	timeout time.Duration
}

// NewLibrary returns a caller that uses the store. The timeout bounds each call.
func NewLibrary(store Store, timeout time.Duration) *Library {
	return &Library{store, timeout}
}

// Close does nothing: the store is shared, and its owner closes it.
func (l *Library) Close() {}

// Call makes one call of the library, which may retry internally.
func (l *Library) Call(ctx context.Context, req Request) Response {
	// A deadline and nothing else: what became of a write that was begun matters.
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), l.timeout)
	defer cancel()
	if req.Method == http.MethodGet {
		entry, err := l.store.Get(ctx, req.Key, readOptions(req)...)
		if err != nil {
			return failure(err)
		}
		return Response{Status: http.StatusOK, ETag: etag(entry.Revision), Body: entry.Value, Sent: true}
	}
	revision, err := l.store.Put(ctx, req.Key, req.Body, putOptions(req)...)
	if err != nil {
		return failure(err)
	}
	return Response{Status: http.StatusNoContent, ETag: etag(revision), Sent: true}
}

func etag(r understudy.Revision) string { return `"` + r.String() + `"` }

func readOptions(req Request) []understudy.ReadOption {
	if req.Stale {
		return []understudy.ReadOption{understudy.Stale()}
	}
	return nil
}

func putOptions(req Request) (all []understudy.PutOption) {
	if req.Match != "" {
		at, _ := kv.ParseRevision(strings.Trim(req.Match, `"`)) // 0, which no key has, where it is none
		all = append(all, understudy.IfRevision(at))
	}
	if req.Absent {
		all = append(all, understudy.IfAbsent())
	}
	if req.ID != "" {
		all = append(all, understudy.IdempotencyKey(req.ID))
	}
	return all
}

// failure tells an error as the answer that it stands for. One without a code is
// an attempt whose outcome is unknown.
func failure(err error) Response {
	code := problem.CodeOf(err)
	if code == "" {
		return Response{Code: NoResponse, Detail: err.Error(), Sent: true}
	}
	return Response{
		Status: web.Status(code), Code: string(code), Detail: err.Error(),
		Key: understudy.RetryKey(err), Sent: code == problem.OutcomeUnknown,
	}
}
