package call

import (
	"context"
	"errors"
	"net/http"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/understudy"
)

// fakeStore returns the same response to every request.
type fakeStore struct {
	Store
	options int
	bounded bool
	err     error
}

func (f *fakeStore) record(ctx context.Context, options int) {
	f.options = options
	_, f.bounded = ctx.Deadline()
}

func (f *fakeStore) Get(ctx context.Context, key string, options ...understudy.ReadOption) (understudy.Entry, error) {
	f.record(ctx, len(options))
	return understudy.Entry{Key: key, Value: []byte("v"), Revision: 11}, f.err
}

func (f *fakeStore) Put(ctx context.Context, _ string, _ []byte, options ...understudy.PutOption) (understudy.Revision, error) {
	f.record(ctx, len(options))
	return 12, f.err
}

func TestLibrary_PassesOptions(t *testing.T) {
	s := &fakeStore{}
	c := NewLibrary(s, time.Second)
	defer c.Close()
	resp := c.Call(t.Context(), Request{Method: http.MethodGet, Key: "k", Stale: true})
	require.Equal(t, Response{Status: 200, ETag: `"11"`, Body: []byte("v"), MaybeApplied: true}, resp)
	require.Equal(t, 1, s.options)
	require.True(t, s.bounded)
	resp = c.Call(t.Context(), Request{Method: http.MethodPut, Key: "k", IfMatch: `"11"`, ID: "id", IfAbsent: true})
	require.Equal(t, Response{Status: 204, ETag: `"12"`, MaybeApplied: true}, resp)
	require.Equal(t, 3, s.options)
}

func TestLibrary_ConvertsErrors(t *testing.T) {
	unknown := problem.Errorf(problem.OutcomeUnknown, "who knows")
	unknown.Key = "us1.x"
	for want, err := range map[*Response]error{
		{Status: 504, Code: "outcome_unknown", Detail: "who knows", Key: "us1.x", MaybeApplied: true}: unknown,
		{Status: 404, Code: "not_found", Detail: "no"}:                                                problem.Errorf(problem.NotFound, "no"),
		{Status: 412, Code: "precondition_failed", Detail: "no"}:                                      problem.Errorf(problem.PreconditionFailed, "no"),
		{Code: NoResponse, Detail: "closed", MaybeApplied: true}:                                      errors.New("closed"),
	} {
		c := NewLibrary(&fakeStore{err: err}, time.Second)
		for _, method := range []string{http.MethodGet, http.MethodPut} {
			require.Equal(t, *want, c.Call(t.Context(), Request{Method: method}))
		}
	}
}
