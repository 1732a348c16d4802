package httpapi

import (
	"context"
	"encoding/json"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/testkit/fakemap"
	"understudy.example/pkg/transport/httpx"
)

// fakeService records the requests to an in-memory map.
type fakeService struct {
	kv.Service
	reads    []kv.RangeRequest
	writes   []*kv.Txn
	err      error                                   // if set, returned by every call
	response func(*kv.RangeResult, *kv.RangeRequest) // if set, modifies the result of each read
}

// Range implements [kv.Service].
func (s *fakeService) Range(ctx context.Context, r *kv.RangeRequest) (*kv.RangeResult, error) {
	s.reads = append(s.reads, *r)
	if s.err != nil {
		return nil, s.err
	}
	res, err := s.Service.Range(ctx, r)
	if err == nil && s.response != nil {
		s.response(res, r)
	}
	return res, err
}

// Txn implements [kv.Service].
func (s *fakeService) Txn(ctx context.Context, t *kv.Txn) (*kv.TxnResult, error) {
	s.writes = append(s.writes, t)
	if s.err != nil {
		return nil, s.err
	}
	return s.Service.Txn(ctx, t)
}

// fakeReplicas serves a single named replica.
type fakeReplicas struct {
	*fakeService
	name string
}

// Range implements [Replicas].
func (r fakeReplicas) Range(ctx context.Context, from string, q *kv.RangeRequest) (*kv.RangeResult, error) {
	if from != r.name {
		return nil, problem.Errorf(problem.NotFound, "no node is named %s", from)
	}
	return r.fakeService.Range(ctx, q)
}

// fixture is an API named m1, backed by an in-memory map on node app1.
type fixture struct {
	*fakeService
	t   *testing.T
	api *API
}

// newFixture returns a fixture whose map contains the given keys and values. The first pair has revision 2.
func newFixture(t *testing.T, pairs ...string) *fixture {
	t.Helper()
	f := &fixture{t: t, fakeService: &fakeService{Service: fakemap.New("app1")}}
	f.api = New(Options{Service: f.fakeService, Replicas: fakeReplicas{f.fakeService, "app2"}, Name: "m1", Log: zerolog.Nop()})
	for i := 0; i < len(pairs); i += 2 {
		f.set(pairs[i], pairs[i+1])
	}
	return f
}

// set writes pairs in one transaction, bypassing the API.
func (f *fixture) set(pairs ...string) {
	f.t.Helper()
	txn := &kv.Txn{}
	for i := 0; i < len(pairs); i += 2 {
		txn.Then = append(txn.Then, kv.Op{Kind: kv.OpPut, Key: pairs[i], Value: pairs[i+1]})
	}
	_, err := f.Service.Txn(f.t.Context(), txn)
	require.NoError(f.t, err)
}

// content returns the map's keys and values.
func (f *fixture) content() map[string]string {
	f.t.Helper()
	res, err := f.Service.Range(f.t.Context(), &kv.RangeRequest{End: kv.NoEnd})
	require.NoError(f.t, err)
	out := map[string]string{}
	for more := true; more; more = !res.Last() {
		page, err := res.Next(f.t.Context())
		require.NoError(f.t, err)
		for _, e := range page {
			out[e.Key] = e.Value
		}
	}
	return out
}

// do sends a request. Headers have the form "Name: value".
func (f *fixture) do(method, target, body string, headers ...string) *httptest.ResponseRecorder {
	f.t.Helper()
	r := httptest.NewRequestWithContext(f.t.Context(), method, target, strings.NewReader(body))
	for _, line := range headers {
		name, value, _ := strings.Cut(line, ": ")
		r.Header.Add(name, value)
	}
	return f.send(r)
}

func (f *fixture) send(r *http.Request) *httptest.ResponseRecorder {
	w := httptest.NewRecorder()
	f.api.ServeHTTP(w, r)
	return w
}

// requireError asserts that w is an error response whose detail contains words.
func requireError(t *testing.T, w *httptest.ResponseRecorder, status int, code problem.Code, detail string) {
	t.Helper()
	require.Equal(t, status, w.Code, w.Body)
	require.Equal(t, httpx.ErrorType, w.Header().Get("Content-Type"))
	var b httpx.ErrorBody
	require.NoError(t, json.Unmarshal(w.Body.Bytes(), &b))
	require.Equal(t, code, b.Code)
	require.Equal(t, status, b.Status)
	require.Contains(t, b.Detail, detail)
}
