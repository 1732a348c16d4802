package etcdapi

import (
	"bufio"
	"context"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/sys/quota"
)

// gateway starts the fixture's JSON gateway and returns its URL.
func (f *fixture) gateway() string {
	other := http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { _, _ = io.WriteString(w, "another part") })
	g := httptest.NewServer(f.handler(other))
	f.t.Cleanup(g.Close)
	return g.URL
}

// fetch returns the response's status and body. It strips spaces, which package protojson inserts at random.
func fetch(t *testing.T, method, url, body string) (int, string) {
	t.Helper()
	r, err := http.NewRequestWithContext(t.Context(), method, url, strings.NewReader(body))
	require.NoError(t, err)
	res, err := http.DefaultClient.Do(r)
	require.NoError(t, err)
	defer res.Body.Close()
	text, err := io.ReadAll(res.Body)
	require.NoError(t, err)
	return res.StatusCode, strings.ReplaceAll(string(text), " ", "")
}

func TestGateway_Methods(t *testing.T) {
	f := newFixture(t)
	url := f.gateway()
	for _, c := range []struct{ call, body, want string }{
		{"kv/put", `{"key": "YQ==", "value": "MQ=="}`, `"revision":"2"`},
		{
			"kv/put", `{"key": "YQ==", "value": "Mg==", "prev_kv": true, "unknown": {}}`,
			`"prev_kv":{"key":"YQ==","create_revision":"2","mod_revision":"2","version":"1","value":"MQ=="}`,
		},
		{"kv/range", `{"key": "YQ=="}`, `"kvs":[{"key":"YQ==","create_revision":"2","mod_revision":"3","version":"2","value":"Mg=="}],"count":"1"}`},
		{"kv/range", `{"key": "AA==", "range_end": "AA==", "serializable": true, "limit": "1"}`, `"count":"1"`},
		{"lease/grant", `{"TTL": 30, "ID": "12"}`, `"ID":"12","TTL":"30"}`},
		{"lease/keepalive", `{"ID": "12"}`, `"ID":"12","TTL":"30"}}`},
		{"lease/timetolive", `{"ID": 12}`, `"TTL":"30","grantedTTL":"30"`},
		{
			"kv/txn",
			`{"compare": [{"target": "CREATE", "create_revision": 0, "key": "Yg=="}], "success": [{"request_put": {"key": "Yg==", "lease": "12"}}]}`,
			`"succeeded":true`,
		},
		{
			"kv/txn",
			`{"compare": [{"target": "MOD", "mod_revision": "1", "key": "Yg=="}], "success": [{"request_delete_range": {"key": "Yg=="}}]}`,
			`"raft_term":"7"}}`,
		},
		{"lease/leases", `{}`, `"leases":[{"ID":"12"}]`},
		{"lease/revoke", `{"ID": "12"}`, `"revision":"5"`},
		{"lease/keepalive", `{"ID": "12"}`, `"ID":"12"}}`},
		{"kv/deleterange", `{"key": "YQ=="}`, `"deleted":"1"`},
		{"cluster/member/list", ``, `"clientURLs":["http://10.0.0.1:80"]`},
		{"maintenance/status", `{}`, `"version":"3.6.0"`},
	} {
		code, text := fetch(t, "POST", url+"/v3/"+c.call, c.body)
		require.Equal(t, http.StatusOK, code, text)
		require.Contains(t, text, c.want, c.call)
	}
	code, text := fetch(t, "GET", url+"/version", "")
	require.Equal(t, http.StatusOK, code)
	require.JSONEq(t, `{"etcdserver":"3.6.0","etcdcluster":"3.6.0"}`, text)
	_, text = fetch(t, "GET", url+"/v1/kv/a", "")
	require.Equal(t, "anotherpart", text)
}

// A large Content-Length alone reserves little memory.
func TestGateway_ContentLengthReservesLittleMemory(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		body, in := io.Pipe()
		r := httptest.NewRequestWithContext(t.Context(), "POST", "/v3/kv/put", body)
		r.ContentLength = 1_500_000
		go f.handler(nil).ServeHTTP(httptest.NewRecorder(), r)
		_, err := io.WriteString(in, "{")
		require.NoError(t, err)
		require.Positive(t, f.used(quota.Bytes))
		require.LessOrEqual(t, f.used(quota.Bytes), 32<<10)
		require.NoError(t, in.Close())
	})
}

func TestGateway_RejectsInvalidRequests(t *testing.T) {
	f := newFixture(t)
	url := f.gateway()
	for _, c := range []struct {
		method, call, body string
		status             int
		want               string
	}{
		{
			"POST", "lease/revoke", `{"ID": 5}`, http.StatusNotFound,
			`{"code":5,"error":"etcdserver:requestedleasenotfound","message":"etcdserver:requestedleasenotfound"}`,
		},
		{"POST", "kv/range", `{`, http.StatusBadRequest, `invalidJSONinrequestbody`},
		{"POST", "kv/range", `{"key": 5}`, http.StatusBadRequest, `invalidJSONinrequestbody`},
		{"POST", "kv/range", `{"key": "YQ==", "revision": 9}`, http.StatusBadRequest, `futurerevision`},
		{"POST", "watch", `{}x`, http.StatusBadRequest, `invalidJSONinrequestbody`},
		{"POST", "auth/authenticate", `{"name": "ann", "password": "x"}`, http.StatusBadRequest, `authenticationisnotenabled`},
		{"POST", "kv/none", `{}`, http.StatusNotFound, `unknownmethod/v3/kv/none`},
		{"GET", "kv/range", ``, http.StatusNotImplemented, `/v3/kv/rangerequiresPOST`},
		{"POST", "kv/put", strings.Repeat(" ", maxBodyBytes+1), http.StatusBadRequest, `requestistoolarge`},
	} {
		code, text := fetch(t, c.method, url+"/v3/"+c.call, c.body)
		require.Equal(t, c.status, code, text)
		require.Contains(t, text, c.want)
	}
}

func TestGateway_Watch(t *testing.T) {
	f := newFixture(t)
	ctx, leave := context.WithCancel(t.Context())
	defer leave()
	r, err := http.NewRequestWithContext(ctx, "POST", f.gateway()+"/v3/watch",
		strings.NewReader(`{"create_request": {"key": "YQ==", "start_revision": "1", "filters": []}}`))
	require.NoError(t, err)
	res, err := http.DefaultClient.Do(r)
	require.NoError(t, err)
	defer res.Body.Close()
	require.False(t, res.Close, "Patroni could not interrupt this watch")
	require.Equal(t, "no", res.Header.Get("X-Accel-Buffering"), "nginx would hold back the events")
	lines := bufio.NewScanner(res.Body)
	next := func() string {
		require.True(t, lines.Scan())
		return strings.ReplaceAll(lines.Text(), " ", "")
	}
	require.Contains(t, next(), `"created":true}}`)
	f.put("a=1")
	require.Contains(t, next(), `"events":[{"kv":{"key":"YQ==","create_revision":"2","mod_revision":"2","version":"1","value":"MQ=="}}]}}`)
	f.api.stop()
	require.Contains(t, next(), `{"error":{"code":14,"grpc_code":14,"http_code":503,"http_status":"ServiceUnavailable","message":"etcdserver:serverstopped"}}`)
	require.False(t, lines.Scan())
}

// FuzzGateway sends arbitrary bodies to every method. None may panic or hang.
func FuzzGateway(f *testing.F) {
	for _, body := range []string{
		`{"key": "YQ==", "range_end": "AA==", "limit": "1", "sort_target": "MOD"}`,
		`{"compare": [{"target": "MOD", "mod_revision": 1, "key": "Yg=="}], "success": [{"request_put": {"key": ` +
			`"Yg==", "lease": "12"}}], "failure": [{"request_txn": {}}]}`,
		`{"create_request": {"key": "YQ==", "start_revision": "1"}}`, `{"ID": -1, "TTL": "9000000000"}`,
		`{"success": [null]}`, `{"success": [{"request_put": null}]}`,
	} {
		f.Add(body)
	}
	f.Fuzz(func(t *testing.T, body string) {
		f := newFixture(t)
		h := f.handler(http.NotFoundHandler())
		ctx, cancel := context.WithCancel(t.Context())
		cancel() // watches return immediately
		for path := range f.api.jsonCalls() {
			w := httptest.NewRecorder()
			h.ServeHTTP(w, httptest.NewRequestWithContext(ctx, "POST", path, strings.NewReader(body)))
			if !strings.HasPrefix(path, "/v3/election/") { // etcd has no better status for "no leader"
				require.NotEqual(t, http.StatusInternalServerError, w.Code, "%s: %s", path, w.Body)
			}
		}
	})
}
