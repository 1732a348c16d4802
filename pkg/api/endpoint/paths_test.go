package endpoint

import (
	"context"
	"encoding/json"
	"errors"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"

	"understudy.example/pkg/daemon"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/sys/quota"
	"understudy.example/pkg/transport/httpx"
	"understudy.example/pkg/transport/wire"
)

// echoHandler returns a handler that responds with name and the request line.
func echoHandler(name string) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		_, _ = w.Write([]byte(name + " " + r.Method + " " + r.RequestURI))
	})
}

func newRouter(o daemon.Options) *Router {
	return NewRouter(o, Handlers{
		Clients: echoHandler("clients"), RPC: echoHandler("calls"), Health: echoHandler("health"),
		Metrics: echoHandler("metrics"), Data: echoHandler("data"),
	})
}

func doRequest(t *testing.T, r *Router, method, target, body string) *httptest.ResponseRecorder {
	t.Helper()
	w := httptest.NewRecorder()
	r.ServeHTTP(w, httptest.NewRequestWithContext(t.Context(), method, target, strings.NewReader(body)))
	return w
}

// requireError asserts that w is an error response whose detail contains words.
func requireError(t *testing.T, w *httptest.ResponseRecorder, status int, code problem.Code, detail string) {
	t.Helper()
	require.Equal(t, status, w.Code, w.Body)
	require.Equal(t, httpx.ErrorType, w.Header().Get("Content-Type"))
	require.Equal(t, "app1", w.Header().Get(wire.HeaderNode))
	var b httpx.ErrorBody
	require.NoError(t, json.Unmarshal(w.Body.Bytes(), &b))
	require.Equal(t, code, b.Code)
	require.Equal(t, status, b.Status)
	require.Contains(t, b.Detail, detail)
}

func TestRouter_PreservesClientRequests(t *testing.T) {
	r := newRouter(daemon.Options{})
	for _, method := range []string{"GET", "HEAD", "PUT", "POST", "PATCH", "DELETE"} {
		for _, path := range []string{"/v1/state?from=app2", "/v1/kv?prefix=a%2f", "/v1/kv/a%2Fb//c%20d/..?x", "/v1/watch", "/v1/maps/orders/kv/k"} {
			require.Equal(t, "clients "+method+" "+path, doRequest(t, r, method, path, "").Body.String())
		}
	}
}

func TestRouter_CommonPaths(t *testing.T) {
	r := newRouter(daemon.Options{Name: "app1"})
	require.Equal(t, "metrics GET /metrics", doRequest(t, r, "GET", "/metrics", "").Body.String())
	for _, method := range []string{"GET", "HEAD", "OPTIONS"} { // load balancers use any of these
		require.Equal(t, "health "+method+" /health", doRequest(t, r, method, "/health", "").Body.String())
	}
	r.NotFoundHint = ": look elsewhere"
	requireError(t, doRequest(t, r, "GET", "/v1/nothing", ""), 404, problem.NotFound, "no such path: /v1/nothing: look elsewhere")
	requireError(t, doRequest(t, r, "BREW", "/v1/nothing", ""), 404, problem.NotFound, "no such path: /v1/nothing")
	for path, allow := range map[string]string{"/health": "GET, OPTIONS", "/v1/freeze": "POST", "/page/a%2Fb": "GET"} {
		for _, method := range []string{"PUT", "BREW"} {
			w := doRequest(t, r, method, path, "")
			requireError(t, w, 405, problem.BadRequest, method+" is not allowed for ")
			require.Equal(t, allow, w.Header().Get("Allow"))
		}
	}
}

func TestRouter_ChargesReports(t *testing.T) {
	ledger := quota.NewLedger(quota.Limits{Clients: quota.Amounts{quota.Bytes: 3 * reportBytes}}, nil)
	ctx, cancel := context.WithCancel(t.Context())
	cancel() // A request that would wait for memory fails immediately.
	get := func(path string) int {
		charge := &httpx.RequestCharge{Charge: ledger.Account(quota.Caller{Kind: quota.User, Name: "ann"}).Charge()}
		w := httptest.NewRecorder()
		r := httptest.NewRequestWithContext(httpx.WithCharge(ctx, charge), http.MethodGet, path, http.NoBody)
		newRouter(daemon.Options{}).ServeHTTP(w, r)
		return w.Code
	}
	require.Equal(t, http.StatusOK, get("/metrics"))
	require.Equal(t, http.StatusServiceUnavailable, get("/metrics"), "the first charge was not released")
	require.Equal(t, http.StatusOK, get("/health"))
}

func TestRouter_Freeze(t *testing.T) {
	var frozen []time.Duration
	o := daemon.Options{Name: "app1", AllowKill: true, Log: zerolog.Nop(), Freeze: func(d time.Duration) error {
		frozen = append(frozen, d)
		return nil
	}}
	r := newRouter(o)
	w := doRequest(t, r, "POST", "/v1/freeze", `{"duration":"5s"}`)
	require.Equal(t, http.StatusAccepted, w.Code, w.Body)
	require.JSONEq(t, `{"node":"app1","duration":"5s"}`, w.Body.String())
	for body, detail := range map[string]string{
		`{"duration":"2m"}`: "at most 1m0s, not for 2m0s", `{}`: "not for 0s", "": "not for 0s",
		`{"duration":5}`: "invalid JSON", `{"to":"5s"}`: `unknown field "to"`,
	} {
		requireError(t, doRequest(t, r, "POST", "/v1/freeze", body), 400, problem.BadRequest, detail)
	}
	expired := httptest.NewRequestWithContext(t.Context(), "POST", "/v1/freeze", strings.NewReader(`{"duration":"5s"}`))
	expired.Header.Set(wire.HeaderDeadline, "another-run.5")
	w = httptest.NewRecorder()
	r.ServeHTTP(w, expired)
	require.Contains(t, w.Body.String(), problem.RequestExpired, "the sender's deadline has passed")
	o.AllowKill = false
	requireError(t, doRequest(t, newRouter(o), "POST", "/v1/freeze", `{"duration":"5s"}`), 403, problem.Forbidden, "started without --allow-kill")
	require.Equal(t, []time.Duration{5 * time.Second}, frozen)
}

// Only an error without a code indicates an internal failure and is logged.
func TestRouter_LogsOnlyInternalErrors(t *testing.T) {
	var log strings.Builder
	r := newRouter(daemon.Options{Name: "app1", Log: zerolog.New(&log)})
	var err error
	r.Get("/fails", func(w http.ResponseWriter, req *http.Request) { r.RespondOrFail(w, req, nil, err) })
	err = problem.Errorf(problem.NotFound, "no node is named app9")
	requireError(t, doRequest(t, r, "GET", "/fails", ""), 404, problem.NotFound, "app9")
	require.Empty(t, log.String())
	err = errors.New("the disk is gone")
	requireError(t, doRequest(t, r, "GET", "/fails", ""), 500, "internal", "the disk is gone")
	require.JSONEq(t, `{"level":"error","error":"the disk is gone","method":"GET","path":"/fails","message":"request failed"}`, log.String())
}
