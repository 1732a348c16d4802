package httpapi

import (
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"testing/iotest"
	"time"

	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/testkit/fakemap"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/wire"
)

func TestAPI_RejectsUnknownPathsAndMethods(t *testing.T) {
	f := newFixture(t)
	for _, target := range []string{"/v1", "/v1/kvx", "//v1/state", "/v1/state/"} {
		requireError(t, f.do("GET", target, ""), http.StatusNotFound, problem.NotFound, "no such path: "+target)
	}
	for target, allow := range map[string]string{"/v1/state": "GET, PATCH", "/v1/kv": "GET, DELETE", "/v1/kv/a": "GET, PUT, POST, DELETE", "/v1/watch": "GET"} {
		w := f.do("TRACE", target, "x")
		requireError(t, w, http.StatusMethodNotAllowed, problem.BadRequest, "TRACE is not allowed for "+target)
		require.Equal(t, allow, w.Header().Get("Allow"))
	}
	require.Empty(t, f.writes)
}

func TestRead_ConsistencyHeaders(t *testing.T) {
	f := newFixture(t, "a", "1")
	for _, c := range []struct {
		headers     []string
		level       kv.Consistency
		minRevision kv.Revision
	}{
		{nil, kv.Linearizable, 0},
		{[]string{"Understudy-Consistency: linearizable"}, kv.Linearizable, 0},
		{[]string{"Understudy-Consistency: session", "Understudy-Revision: 2"}, kv.Session, 2},
		{[]string{"Understudy-Consistency: stale"}, kv.Stale, 0},
	} {
		for _, target := range []string{"/v1/kv/a", "/v1/kv", "/v1/state", "/v1/state?from=app2"} {
			f.reads = nil
			require.Equal(t, http.StatusOK, f.do("GET", target, "", c.headers...).Code)
			require.Equal(t, c.level, f.reads[0].Consistency)
			require.Equal(t, c.minRevision, f.reads[0].MinRevision)
		}
	}
	f.reads = nil
	for header, detail := range map[string]string{
		"Understudy-Consistency: strong": "must be linearizable, session or stale",
		"Understudy-Revision: 3.1":       `Understudy-Revision: invalid revision "3.1": expected a number such as 1042`,
	} {
		for _, target := range []string{"/v1/kv/a", "/v1/kv", "/v1/state", "/v1/watch"} {
			requireError(t, f.do("GET", target, "", header), http.StatusBadRequest, problem.BadRequest, detail)
		}
	}
	requireError(t, f.do("GET", "/v1/state", "", "Understudy-Consistency: stale", "Understudy-Consistency: session"),
		http.StatusBadRequest, problem.BadRequest, "Understudy-Consistency")
	require.Empty(t, f.reads)
}

func TestAPI_RejectsInvalidQueries(t *testing.T) {
	f := newFixture(t)
	for target, detail := range map[string]string{
		"/v1/state?form=app1":           `unknown query parameter "form": this request accepts from`,
		"/v1/state?from=app1&from=app2": "duplicate query parameter from",
		"/v1/state?from=%zz":            "invalid query",
		"/v1/kv?prefx=a":                `unknown query parameter "prefx": this request accepts prefix, delimiter, after, limit`,
		"/v1/kv/a?touch=30m":            "require the method POST",
		"/v1/kv/a?increment=1":          "require the method POST",
		"/v1/kv?limit=0":                `invalid limit "0": must be a number from 1 to 1000`,
		"/v1/kv?limit=1001":             `invalid limit "1001"`,
		"/v1/kv?limit=":                 `invalid limit ""`,
		"/v1/kv?after=base64:*":         `"base64:" must be followed by unpadded base64url`,
	} {
		requireError(t, f.do("GET", target, ""), http.StatusBadRequest, problem.BadRequest, detail)
	}
	requireError(t, f.do("GET", "/v1/kv?prefix="+strings.Repeat("k", 8193), ""), http.StatusBadRequest, problem.BadRequest,
		"prefix too long: 8193 bytes, limit 8192")
	requireError(t, f.do("GET", "/v1/kv?after="+strings.Repeat("k", 8193), ""), http.StatusRequestEntityTooLarge, problem.TooLarge, "too long: 8193 bytes")
	require.Empty(t, f.reads)
}

// Service errors keep their code, and errors without a code become internal errors.
func TestAPI_PropagatesServiceErrors(t *testing.T) {
	f := newFixture(t)
	for _, c := range []struct {
		err    error
		status int
		code   problem.Code
	}{
		{&problem.Error{Code: problem.NoPrimary, Detail: "injected error", RetryAfter: time.Second}, http.StatusServiceUnavailable, problem.NoPrimary},
		{problem.Errorf(problem.DiskFull, "injected error"), http.StatusInsufficientStorage, problem.DiskFull},
		{errors.New("injected error"), http.StatusInternalServerError, "internal"},
	} {
		f.err = c.err
		for _, call := range [][2]string{
			{"GET", "/v1/kv/a"},
			{"PUT", "/v1/kv/a"},
			{"DELETE", "/v1/kv/a"},
			{"GET", "/v1/kv"},
			{"GET", "/v1/state"},
			{"PATCH", "/v1/state"},
			{"GET", "/v1/watch"},
		} {
			w := f.do(call[0], call[1], `{"a":"1"}`)
			requireError(t, w, c.status, c.code, "injected error")
			require.Equal(t, "m1", w.Header().Get(wire.HeaderNode))
			require.Equal(t, c.code == problem.NoPrimary, w.Header().Get("Retry-After") == "1")
		}
	}
}

func TestAPI_ObservesRequests(t *testing.T) {
	f := newFixture(t, "a", "1")
	var got []string
	f.api.Observe = func(operation string, status int, node string, _ time.Duration) {
		got = append(got, fmt.Sprint(operation, " ", status, " ", node))
	}
	f.do("GET", "/v1/kv/a", "")
	f.do("HEAD", "/v1/kv/b", "")
	f.do("GET", "/v1/kv/a", "", `If-None-Match: *`)
	f.do("PATCH", "/v1/state", "x")
	f.do("POST", "/v1/state", "")
	require.Equal(t, []string{"get 200 app1", "get 404 app1", "get 304 app1", "patch 400 ", "other 405 "}, got, "the node is empty unless a replica responded")
}

// chunked returns a request without a Content-Length.
func chunked(t *testing.T, method, target string, body io.Reader) *http.Request {
	r := httptest.NewRequestWithContext(t.Context(), method, target, io.MultiReader(body))
	require.EqualValues(t, -1, r.ContentLength)
	return r
}

func TestBody_SizeLimits(t *testing.T) {
	value := strings.Repeat("v", kv.MaxValue)
	f := newFixture(t)
	require.Equal(t, http.StatusNoContent, f.do("PUT", "/v1/kv/a", value).Code)
	require.Equal(t, http.StatusNoContent, f.send(chunked(t, "PUT", "/v1/kv/b", strings.NewReader(value))).Code)
	require.Equal(t, map[string]string{"a": value, "b": value}, f.content())
	half := value[:600<<10]
	require.Equal(t, http.StatusOK, f.do("PATCH", "/v1/state", `{"c":"`+half+`","d":"`+half+`"}`).Code, "a patch may exceed the value size limit")

	f.writes = nil
	patch := `{"a":"1"` + strings.Repeat(" ", kv.MaxTxn) + `}`
	for _, r := range []*http.Request{
		httptest.NewRequestWithContext(t.Context(), "PUT", "/v1/kv/c", strings.NewReader(value+"v")),
		chunked(t, "PUT", "/v1/kv/c", strings.NewReader(value+"v")),
	} {
		requireError(t, f.send(r), http.StatusRequestEntityTooLarge, problem.TooLarge, "request body exceeds 1572864 bytes")
	}
	unread := chunked(t, "PUT", "/v1/kv/c", iotest.ErrReader(errors.New("unexpected body read")))
	unread.ContentLength = kv.MaxValue + 1
	requireError(t, f.send(unread), http.StatusRequestEntityTooLarge, problem.TooLarge, "request body exceeds")
	requireError(t, f.do("PATCH", "/v1/state", patch), http.StatusRequestEntityTooLarge, problem.TooLarge, "request body exceeds 8388608 bytes")
	require.Empty(t, f.writes)
}

func TestBody_IncompleteIsNotWritten(t *testing.T) {
	f := newFixture(t)
	for _, length := range []int64{5, 32<<10 + 1, -1} {
		r := chunked(t, "PUT", "/v1/kv/a", io.MultiReader(strings.NewReader("v"), iotest.ErrReader(io.ErrUnexpectedEOF)))
		r.ContentLength = length
		requireError(t, f.send(r), http.StatusBadRequest, problem.BadRequest, "read request body")
	}
	requireError(t, f.do("PUT", "/v1/kv/a", "v", "Content-Range: bytes 0-0/5"), http.StatusBadRequest, problem.BadRequest, "write the whole value")
	require.Empty(t, f.writes)
}

// A retried write returns the original outcome, regardless of intervening writes.
func TestIdempotencyKey_DeduplicatesWrites(t *testing.T) {
	const id = "Idempotency-Key: mine"
	for name, c := range map[string]struct {
		method, target, body, header string
		status                       int
	}{
		"put":         {"PUT", "/v1/kv/b", "2", "", http.StatusNoContent},
		"put if":      {"PUT", "/v1/kv/a", "2", `If-Match: "2"`, http.StatusNoContent},
		"rejected":    {"PUT", "/v1/kv/a", "2", "If-None-Match: *", http.StatusPreconditionFailed},
		"delete":      {"DELETE", "/v1/kv/a", "", "", http.StatusNoContent},
		"delete none": {"DELETE", "/v1/kv/none", "", "", http.StatusNotFound},
		"txn":         {"POST", "/v1/txn", `{"if": [{"key": "a", "value": "1"}], "then": [{"key": "b", "value": "2"}]}`, "", http.StatusNoContent},
		"txn rejected": {
			"POST", "/v1/txn", `{"if": [{"key": "a", "value": "other"}], "then": [{"key": "b", "value": "2"}]}`, "",
			http.StatusPreconditionFailed,
		},
		"prefix": {"DELETE", "/v1/kv?prefix=a&yes=a", "", "", http.StatusOK},
		"patch":  {"PATCH", "/v1/state", `{"a": "2", "b": null}`, "", http.StatusOK},
	} {
		t.Run(name, func(t *testing.T) {
			f := newFixture(t, "a", "1")
			headers := []string{id}
			if c.header != "" {
				headers = append(headers, c.header)
			}
			first := f.do(c.method, c.target, c.body, headers...)
			require.Equal(t, c.status, first.Code, first.Body)
			require.Empty(t, first.Header().Get(wire.HeaderDuplicate))
			f.set("a", "other", "none", "other", "b", "other")
			retry := f.do(c.method, c.target, c.body, headers...)
			require.Equal(t, c.status, retry.Code, retry.Body)
			require.Equal(t, "true", retry.Header().Get(wire.HeaderDuplicate))
			require.Equal(t, first.Header().Get("ETag"), retry.Header().Get("ETag"))
			require.Equal(t, map[string]string{"a": "other", "none": "other", "b": "other"}, f.content())
		})
	}
}

// An unknown outcome includes an idempotency key for the retry, which the API must accept verbatim.
func TestIdempotencyKey_AcceptsRetryKey(t *testing.T) {
	f := newFixture(t)
	id := kv.ID{Session: [16]byte{1, 2}, StartSeq: 1, Serial: 9}
	f.err = &problem.Error{Code: problem.OutcomeUnknown, Detail: "unknown", Key: id.AsKey()}
	w := f.do("PUT", "/v1/kv/a", "1")
	requireError(t, w, http.StatusGatewayTimeout, problem.OutcomeUnknown, "unknown")
	require.Contains(t, w.Body.String(), `"key":"`+id.AsKey()+`"`)
	f.err = nil
	require.Equal(t, http.StatusNoContent, f.do("PUT", "/v1/kv/a", "1", "Idempotency-Key: "+id.AsKey()).Code)
	require.Equal(t, id, f.writes[1].ID)
}

// A map accounts for idempotency keys per client.
func TestIdempotencyKey_AttributedToClient(t *testing.T) {
	f := newFixture(t)
	for _, call := range [][3]string{{"PUT", "/v1/kv/a", "2"}, {"PATCH", "/v1/state", `{"a":"2"}`}} {
		r := httptest.NewRequestWithContext(access.WithAddress(t.Context(), "192.0.2.1:99"), call[0], call[1], strings.NewReader(call[2]))
		r.Header.Set(wire.HeaderKey, "mine"+call[0])
		require.Less(t, f.send(r).Code, 300)
		require.Equal(t, kv.ID{Key: "mine" + call[0]}.WithClient("192.0.2.1"), f.writes[len(f.writes)-1].ID)
	}
}

func TestIdempotencyKey_RejectsInvalid(t *testing.T) {
	f := newFixture(t, "a", "1")
	for _, call := range [][3]string{{"PUT", "/v1/kv/a", "2"}, {"DELETE", "/v1/kv/a", ""}, {"PATCH", "/v1/state", `{"a":"2"}`}} {
		for detail, headers := range map[string][]string{
			"invalid idempotency key length 0": {"Idempotency-Key: "},
			"must be 1 to 64":                  {"Idempotency-Key: " + strings.Repeat("k", 65)},
			"duplicate Idempotency-Key":        {"Idempotency-Key: a", "Idempotency-Key: b"},
			"reserved for unmodified keys":     {"Idempotency-Key: us1.mine"},
			"must be printable ASCII":          {"Idempotency-Key: é"},
		} {
			requireError(t, f.do(call[0], call[1], call[2], headers...), http.StatusBadRequest, problem.BadRequest, detail)
		}
	}
	require.Empty(t, f.writes)
}

// A named map has the same paths as the default map, prefixed with its name.
func TestAPI_RoutesNamedMaps(t *testing.T) {
	f := newFixture(t)
	all := map[protocol.MapID]kv.Service{0: f.fakeService, 7: fakemap.New("app2")}
	f.api = New(Options{
		Service: kv.ByMap(func(id protocol.MapID) (kv.Service, error) { return all[id], nil }),
		ResolveMap: func(name string) (protocol.MapID, error) {
			if name != "orders" {
				return 0, protocol.NoSuchMapError(name)
			}
			return 7, nil
		},
		Name: "m1", Log: zerolog.Nop(),
	})
	for target, value := range map[string]string{"/v1/kv/a%2Fb": "1", "/v1/maps/orders/kv/a%2Fb": "2"} {
		require.Equal(t, http.StatusNoContent, f.do("PUT", target, value).Code)
	}
	for target, want := range map[string]string{
		"/v1/kv/a/b": "1", "/v1/maps/default/kv/a/b": "1", "/v1/maps/orders/kv/a/b": "2",
		"/v1/state": `{"a/b":"1"}`, "/v1/maps/orders/state": `{"a/b":"2"}`, "/v1/maps/default/state": `{"a/b":"1"}`,
	} {
		require.True(t, Handles(target))
		require.Equal(t, want, f.do("GET", target, "").Body.String(), target)
	}
	require.Contains(t, f.do("GET", "/v1/maps/orders/kv?prefix=a", "").Body.String(), `"value":"2"`)

	unknown := `there is no map "users": create it with understudy map create users`
	requireError(t, f.do("GET", "/v1/maps/users/kv/a", ""), http.StatusNotFound, problem.NoSuchMap, unknown)
	requireError(t, f.do("PATCH", "/v1/maps/users/state", "{}"), http.StatusNotFound, problem.NoSuchMap, unknown)
	requireError(t, f.do("GET", "/v1/maps/orders/vk/a", ""), http.StatusNotFound, problem.NotFound, "no such path: /v1/maps/orders/vk/a")
	f.api.ResolveMap = nil
	requireError(t, f.do("GET", "/v1/maps/users/kv/a", ""), http.StatusNotFound, problem.NoSuchMap, unknown)
	require.False(t, Handles("/v1/maps/orders"), "it is the map's status")
}
