package call

import (
	"context"
	"errors"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/transport/httpx"
	"understudy.example/pkg/transport/wire"
)

func serve(t *testing.T, h http.HandlerFunc) *HTTP {
	t.Helper()
	srv := httptest.NewServer(h)
	t.Cleanup(srv.Close)
	c := NewHTTP(FixedTarget(strings.TrimPrefix(srv.URL, "http://")), 5*time.Second)
	t.Cleanup(c.Close)
	return c
}

func TestHTTP_EncodesRequest(t *testing.T) {
	c := serve(t, func(w http.ResponseWriter, r *http.Request) {
		body, _ := io.ReadAll(r.Body)
		w.Header().Set("ETag", `"1.7"`)
		for _, name := range []string{"If-Match", "If-None-Match", wire.HeaderKey, wire.HeaderConsistency} {
			_, _ = io.WriteString(w, name+"="+r.Header.Get(name)+" ")
		}
		_, _ = io.WriteString(w, r.Method+" "+r.URL.EscapedPath()+" "+string(body))
	})
	resp := c.Call(t.Context(), Request{Method: http.MethodPut, Key: "a/b c", IfMatch: `"1.2"`, ID: "id-1", Body: []byte("v")})
	require.True(t, resp.Success())
	require.Equal(t, `"1.7"`, resp.ETag)
	require.Empty(t, resp.Code)
	require.Equal(t, `If-Match="1.2" If-None-Match= Idempotency-Key=id-1 Understudy-Consistency= PUT /v1/kv/a%2Fb%20c v`, string(resp.Body))
	resp = c.Call(t.Context(), Request{Method: http.MethodGet, Key: "k", IfAbsent: true, Stale: true})
	require.Equal(t, `If-Match= If-None-Match=* Idempotency-Key= Understudy-Consistency=stale GET /v1/kv/k `, string(resp.Body))
}

func TestHTTP_ParsesErrorResponses(t *testing.T) {
	unknown := problem.Errorf(problem.OutcomeUnknown, "who knows")
	unknown.Key = "us1.x"
	for name, c := range map[string]struct {
		handler http.HandlerFunc
		want    Response
	}{
		"refused": {
			func(w http.ResponseWriter, _ *http.Request) {
				httpx.WriteError(w, problem.Errorf(problem.NoPrimary, "later"))
			},
			Response{Status: 503, Code: "no_primary", Detail: "later"},
		},
		"unknown": {
			func(w http.ResponseWriter, _ *http.Request) { httpx.WriteError(w, unknown) },
			Response{Status: 504, Code: "outcome_unknown", Detail: "who knows", Key: "us1.x", MaybeApplied: true},
		},
		"condition": {
			func(w http.ResponseWriter, _ *http.Request) {
				httpx.WriteError(w, problem.Errorf(problem.PreconditionFailed, "no"))
			},
			Response{Status: 412, Code: "precondition_failed", Detail: "no"},
		},
		"plain text": {
			func(w http.ResponseWriter, _ *http.Request) {
				http.Error(w, "no primary", http.StatusInternalServerError)
			},
			Response{Status: 500, Code: "http_500", Detail: "server returned status 500: no primary\n", MaybeApplied: true},
		},
		"no document": {
			func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(http.StatusInternalServerError) },
			Response{Status: 500, Code: "http_500", Detail: "server returned status 500: ", MaybeApplied: true},
		},
	} {
		t.Run(name, func(t *testing.T) {
			resp := serve(t, c.handler).Call(t.Context(), Request{Method: http.MethodGet, Key: "k"})
			resp.Body = nil
			require.Equal(t, c.want, resp)
			require.False(t, resp.Success())
		})
	}
}

func TestHTTP_ReconnectsAfterError(t *testing.T) {
	var requests atomic.Int64
	c := serve(t, func(_ http.ResponseWriter, _ *http.Request) {
		if requests.Add(1) == 1 {
			panic(http.ErrAbortHandler)
		}
	})
	resp := c.Call(t.Context(), Request{Method: http.MethodGet, Key: "k"})
	require.Equal(t, NoResponse, resp.Code)
	require.True(t, resp.MaybeApplied)
	require.True(t, c.Call(t.Context(), Request{Method: http.MethodGet, Key: "k"}).Success())
}

func TestHTTP_ResolvesTargetAfterRejection(t *testing.T) {
	ok := httptest.NewServer(http.HandlerFunc(func(http.ResponseWriter, *http.Request) {}))
	defer ok.Close()
	busy := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		httpx.WriteError(w, problem.Errorf(problem.NotPrimary, "no"))
	}))
	defer busy.Close()
	next := []string{busy.URL, ok.URL}
	c := NewHTTP(func(context.Context) (string, error) {
		url := next[0]
		next = next[1:]
		return strings.TrimPrefix(url, "http://"), nil
	}, time.Minute)
	defer c.Close()
	require.Equal(t, "not_primary", c.Call(t.Context(), Request{Method: http.MethodGet}).Code)
	require.True(t, c.Call(t.Context(), Request{Method: http.MethodGet}).Success())
	require.True(t, c.Call(t.Context(), Request{Method: http.MethodGet}).Success())
}

func TestHTTP_ReportsDialFailure(t *testing.T) {
	for _, target := range []func(context.Context) (string, error){
		FixedTarget("127.0.0.1:1"),
		func(context.Context) (string, error) { return "", errors.New("nobody is named") },
	} {
		c := NewHTTP(target, time.Second)
		resp := c.Call(t.Context(), Request{Method: http.MethodGet})
		require.Equal(t, NoConnection, resp.Code)
		require.NotEmpty(t, resp.Detail)
		require.False(t, resp.MaybeApplied)
		c.Close()
	}
}
