package httpapi

import (
	"bufio"
	"fmt"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/transport/wire"
)

func TestKey_Get(t *testing.T) {
	f := newFixture(t, "name", "Ada\x00\xff", "empty", "")
	w := f.do("GET", "/v1/kv/name", "")
	require.Equal(t, http.StatusOK, w.Code)
	require.Equal(t, "Ada\x00\xff", w.Body.String())
	for name, want := range map[string]string{
		"ETag": `"2"`, "Content-Length": "5", "Content-Type": "application/octet-stream", "Cache-Control": "no-cache",
		wire.HeaderNode: "app1", wire.HeaderRevision: "3", wire.HeaderReplicas: "",
	} {
		require.Equal(t, want, w.Header().Get(name), name)
	}
	w = f.do("GET", "/v1/kv/empty", "")
	require.Equal(t, http.StatusOK, w.Code)
	require.Equal(t, "0", w.Header().Get("Content-Length"))

	w = f.do("GET", "/v1/kv/absent", "")
	requireError(t, w, http.StatusNotFound, problem.NotFound, `key "absent" not found`)
	require.Equal(t, "3", w.Header().Get(wire.HeaderRevision), "a session continues from this revision")
	require.Equal(t, "app1", w.Header().Get(wire.HeaderNode))
}

// Responses share some header values to reduce allocations.
func TestKey_ResponseHeadersAreIndependent(t *testing.T) {
	f := newFixture(t, "a", "1")
	names := []string{"ETag", "Content-Type", "Content-Length", "Cache-Control", wire.HeaderNode, wire.HeaderRevision}
	for _, name := range names {
		f.do("GET", "/v1/kv/a", "").Header().Add(name, "added by a wrapper")
	}
	w := f.do("GET", "/v1/kv/a", "")
	for _, name := range names {
		require.Len(t, w.Header().Values(name), 1, name)
		require.NotContains(t, w.Header().Get(name), "added", name)
	}
}

func TestKey_PutAndDelete(t *testing.T) {
	f := newFixture(t)
	w := f.do("PUT", "/v1/kv/a", "\xff raw")
	require.Equal(t, http.StatusNoContent, w.Code)
	for name, want := range map[string]string{
		"ETag": `"2"`, wire.HeaderRevision: "2", wire.HeaderReplicas: "2", wire.HeaderNode: "app1",
		wire.HeaderDuplicate: "",
	} {
		require.Equal(t, want, w.Header().Get(name), name)
	}
	require.Equal(t, map[string]string{"a": "\xff raw"}, f.content())
	require.Equal(t, `"3"`, f.do("PUT", "/v1/kv/a", "").Header().Get("ETag"))
	require.Equal(t, map[string]string{"a": ""}, f.content())

	w = f.do("DELETE", "/v1/kv/a", "")
	require.Equal(t, http.StatusNoContent, w.Code)
	require.Equal(t, "4", w.Header().Get(wire.HeaderRevision))
	require.Empty(t, w.Header().Get("ETag"))
	require.Empty(t, f.content())
	requireError(t, f.do("DELETE", "/v1/kv/a", ""), http.StatusNotFound, problem.NotFound, `key "a" not found`)
}

func TestKey_TTL(t *testing.T) {
	f := newFixture(t)
	require.Equal(t, http.StatusNoContent, f.do("PUT", "/v1/kv/a?ttl=90s", "v").Code)
	res, err := kv.ReadTTL(t.Context(), f, 0, "a")
	require.NoError(t, err)
	require.InDelta(t, 90*time.Second, res.Remaining, float64(20*time.Second))
	for _, path := range []string{"/v1/kv/a?ttl=soon", "/v1/kv/a?ttl=0s"} {
		requireError(t, f.do("PUT", path, "v"), http.StatusBadRequest, problem.BadRequest, "such as 30s")
	}
	for _, ttl := range []string{"1500ms", "60", "7d", "8999999999s", "9000000000s"} {
		require.Equal(t, http.StatusNoContent, f.do("PUT", "/v1/kv/a?ttl="+ttl, "v").Code, ttl)
	}
	for _, ttl := range []string{"9000000001s", "9300000000s"} {
		requireError(t, f.do("PUT", "/v1/kv/a?ttl="+ttl, "v"), http.StatusBadRequest, problem.BadRequest, "9000000000")
	}
	requireError(t, f.do("DELETE", "/v1/kv/a?ttl=1s", ""), http.StatusBadRequest, problem.BadRequest, "accepts none")
	requireError(t, f.do("PUT", "/v1/kv/a?life=1s", ""), http.StatusBadRequest, problem.BadRequest, "accepts ttl")
}

func TestRead_PastRevision(t *testing.T) {
	f := newFixture(t, "a", "1", "b", "1")
	f.do("PUT", "/v1/kv/a", "2")
	f.do("DELETE", "/v1/kv/b", "")
	for path, want := range map[string]string{
		"/v1/kv/a": "2", "/v1/kv/a?revision=3": "1", "/v1/state?revision=3": `{"a":"1","b":"1"}`, "/v1/state": `{"a":"2"}`,
		"/v1/state?revision=4": `{"a":"2","b":"1"}`,
		"/v1/kv?revision=2":    `{"items":[{"key":"a","value":"1","etag":"\"2\""}]}`,
	} {
		w := f.do("GET", path, "")
		require.Equal(t, want, strings.TrimSpace(w.Body.String()), path)
		require.Equal(t, "5", w.Header().Get(wire.HeaderRevision))
	}
	for _, path := range []string{"/v1/kv/a", "/v1/state", "/v1/kv"} {
		requireError(t, f.do("GET", path+"?revision=old", ""), http.StatusBadRequest, problem.BadRequest, "such as 1042")
	}
}

// The key is the rest of the path, unescaped once. Cleaning the path would write a different key.
func TestKey_PathIsNotCleaned(t *testing.T) {
	f := newFixture(t)
	srv := httptest.NewServer(f.api)
	defer srv.Close()
	conn, err := net.Dial("tcp", srv.Listener.Addr().String())
	require.NoError(t, err)
	defer conn.Close()
	in := bufio.NewReader(conn)
	send := func(method, target, body string) *http.Response {
		_, err := fmt.Fprintf(conn, "%s %s HTTP/1.1\r\nHost: x\r\nContent-Length: %d\r\n\r\n%s", method, target, len(body), body)
		require.NoError(t, err)
		response, err := http.ReadResponse(in, &http.Request{Method: method})
		require.NoError(t, err)
		require.NoError(t, response.Body.Close())
		return response
	}
	for path, key := range map[string]string{
		"a/b/": "a/b/", "//a": "//a", "..": "..", "a/./b/../c": "a/./b/../c", "a%2Fb": "a/b", "a%252Fb": "a%2Fb",
		"a%3Fb%23c": "a?b#c", "a+b%20c": "a+b c", "%C3%A9/é": "é/é", "%00%0A": "\x00\n", "%FF": "\xff", "*": "*", "{x}": "{x}",
	} {
		require.Equal(t, http.StatusNoContent, send("PUT", "/v1/kv/"+path, "<html>").StatusCode, path)
		require.Equal(t, map[string]string{key: "<html>"}, f.content(), path)
		head := send("HEAD", "/v1/kv/"+path, "")
		require.EqualValues(t, 6, head.ContentLength)
		require.Equal(t, "application/octet-stream", head.Header.Get("Content-Type"), "a browser must not render it as HTML")
		require.Equal(t, http.StatusNoContent, send("DELETE", "/v1/kv/"+path, "").StatusCode, path)
	}
	require.Empty(t, f.content())
}

func TestKey_RejectsInvalid(t *testing.T) {
	long := strings.Repeat("k", 8193)
	f := newFixture(t)
	for _, method := range []string{"GET", "PUT", "DELETE"} {
		for target, detail := range map[string]string{
			"/v1/kv/":    "key is empty: must be 1 to 8192 bytes",
			"/v1/kv/a?b": "escape a question mark in a key as %3F",
			"/v1/kv/a?":  "escape a question mark in a key as %3F",
		} {
			requireError(t, f.do(method, target, "x"), http.StatusBadRequest, problem.BadRequest, detail)
		}
		requireError(t, f.do(method, "/v1/kv/"+long, "x"), http.StatusRequestEntityTooLarge, problem.TooLarge, "is too long: 8193 bytes, limit 8192")
	}
	require.Empty(t, f.writes)
	require.Empty(t, f.reads)
	require.Equal(t, http.StatusNoContent, f.do("PUT", "/v1/kv/"+long[1:], "").Code)
}

// Key a was last modified at revision 3, and b does not exist.
func TestKey_ConditionalWrites(t *testing.T) {
	for _, c := range []struct {
		key, header string
		wantMatch   bool
	}{
		{"a", `If-Match: "3"`, true},
		{"a", `If-Match: "x", "9" ,"3"`, true},
		{"a", `If-Match: "x,y", "3"`, true},
		{"a", `If-Match: *`, true},
		{"a", `If-Match: "2"`, false},
		{"a", `If-Match: "2", "4"`, false},
		{"a", `If-Match: W/"3"`, false},
		{"a", `If-Match: "03"`, false},
		{"a", `If-Match: `, false},
		{"b", `If-Match: *`, false},
		{"b", `If-Match: "0"`, false},
		{"b", `If-None-Match: *`, true},
		{"b", `If-None-Match: "3"`, true},
		{"a", `If-None-Match: *`, false},
		{"a", `If-None-Match: "2", "3"`, false},
		{"a", `If-None-Match: W/"3"`, false},
		{"a", `If-None-Match: "2", "4"`, true},
	} {
		t.Run(c.key+" "+c.header, func(t *testing.T) {
			for _, method := range []string{"PUT", "DELETE"} {
				f := newFixture(t, "a", "old", "a", "1")
				w := f.do(method, "/v1/kv/"+c.key, "new", c.header)
				switch {
				case !c.wantMatch:
					requireError(t, w, http.StatusPreconditionFailed, problem.PreconditionFailed,
						fmt.Sprintf("precondition failed for key %q: read it again", c.key))
					require.Equal(t, "3", w.Header().Get(wire.HeaderRevision))
					require.Equal(t, map[string]string{"a": "1"}, f.content())
				case method == "PUT":
					require.Equal(t, http.StatusNoContent, w.Code, w.Body)
					require.Equal(t, "new", f.content()[c.key])
				default:
					require.NotContains(t, f.content(), c.key)
				}
			}
		})
	}
	f := newFixture(t, "a", "1")
	require.Equal(t, http.StatusNoContent, f.do("PUT", "/v1/kv/a", "2", `If-Match: "9"`, `If-Match: "2"`).Code, "a list in two lines is one list")
	requireError(t, f.do("PUT", "/v1/kv/a", "3", `If-Match: "3"`, `If-None-Match: *`), http.StatusPreconditionFailed, problem.PreconditionFailed, "")
}

func TestKey_ConditionalReads(t *testing.T) {
	f := newFixture(t, "a", "value")
	w := f.do("GET", "/v1/kv/a", "", `If-None-Match: "1", "2"`)
	require.Equal(t, http.StatusNotModified, w.Code)
	require.Empty(t, w.Body.String())
	require.Equal(t, `"2"`, w.Header().Get("ETag"))
	require.Equal(t, "value", f.do("GET", "/v1/kv/a", "", `If-None-Match: "1"`).Body.String())
	require.Equal(t, "value", f.do("GET", "/v1/kv/a", "", `If-Match: "1", "2"`).Body.String())
	requireError(t, f.do("GET", "/v1/kv/a", "", `If-Match: "1"`), http.StatusPreconditionFailed, problem.PreconditionFailed, `its ETag is "2"`)
}

func TestKey_RejectsInvalidConditions(t *testing.T) {
	f := newFixture(t, "a", "1")
	for _, header := range []string{
		"If-Match: 2", `If-Match: "2`, `If-Match: "2" "3"`, `If-None-Match: *, "2"`, `If-None-Match: W/2`, `If-Match: "2"x`,
	} {
		name, value, _ := strings.Cut(header, ": ")
		for _, method := range []string{"GET", "PUT", "DELETE"} {
			requireError(t, f.do(method, "/v1/kv/a", "x", header), http.StatusBadRequest, problem.BadRequest,
				fmt.Sprintf("invalid %s %q: must be * or a list of double-quoted ETags", name, value))
		}
	}
	require.Empty(t, f.writes)
	require.Empty(t, f.reads)
}

func TestIncrement_RespondsWithSum(t *testing.T) { synctest.Test(t, testIncrementRespondsWithSum) }

// testIncrementRespondsWithSum needs virtual time, because it compares a remaining TTL.
func testIncrementRespondsWithSum(t *testing.T) {
	f := newFixture(t)
	for range 2 {
		w := f.do("POST", "/v1/kv/n?increment=5&ttl=60", "", "Idempotency-Key: once")
		require.Equal(t, "5", w.Body.String())
		require.Equal(t, `"2"`, w.Header().Get("ETag"))
	}

	require.Equal(t, "0", f.do("POST", "/v1/kv/n?increment=-5&ttl=1h", "").Body.String())
	require.JSONEq(t, `{"ttl":"60s"}`, f.do("GET", "/v1/ttl/n", "").Body.String())

	w := f.do("POST", "/v1/txn", `{"then":[{"key":"a","value":""},{"key":"n","increment":"7"},{"key":"base64:_w","increment":"0"}]}`)
	require.JSONEq(t, `{"values":{"n":"7","base64:_w":"0"}}`, w.Body.String())
}

func TestTouch_RespondsLikeGet(t *testing.T) { synctest.Test(t, testTouchRespondsLikeGet) }

// testTouchRespondsLikeGet needs virtual time, because it compares a remaining TTL.
func testTouchRespondsLikeGet(t *testing.T) {
	f := newFixture(t)
	f.do("PUT", "/v1/kv/s?ttl=60", "Ada")
	f.set("other", "")

	for range 2 { // The cached response has no entry.
		w := f.do("POST", "/v1/kv/s?touch=30m", "", "Idempotency-Key: once", `If-Match: "2"`)
		require.Equal(t, "Ada", w.Body.String())
		require.Equal(t, `"2"`, w.Header().Get("ETag"))
		require.Equal(t, "3", w.Header().Get("Understudy-Revision"))
	}

	require.Equal(t, http.StatusNoContent, f.do("PUT", "/v1/kv/s?ttl=keep", "Grace").Code)
	w := f.do("GET", "/v1/ttl/s", "")
	require.JSONEq(t, `{"ttl":"1800s"}`, w.Body.String())
	require.Equal(t, "no-store", w.Header().Get("Cache-Control"))
	require.JSONEq(t, `{}`, f.do("GET", "/v1/ttl/other", "").Body.String())

	for method, target := range map[string]string{"GET": "/v1/ttl/gone", "POST": "/v1/kv/gone?touch=1", "PUT": "/v1/kv/gone?ttl=keep"} {
		requireError(t, f.do(method, target, ""), http.StatusNotFound, problem.NotFound, `key "gone" not found`)
	}
}

func TestPost_RejectsInvalidRequests(t *testing.T) {
	f := newFixture(t, "n", "1", "text", "x")
	for target, detail := range map[string]string{
		"n":                               "use PUT to set a value",
		"n?ttl=1":                         "requires ?increment",
		"n?increment":                     "must be a 64-bit integer",
		"n?increment=1.5":                 "must be a 64-bit integer",
		"n?increment=9223372036854775807": "would overflow",
		"n?increment=1&increment=1":       "duplicate query parameter",
		"n?increment=1&ttl=keep":          "invalid TTL",
		"n?increment=1&ttl=":              "invalid TTL",
		"n?increment=1&touch=1":           "cannot be combined",
		"n?touch=1&ttl=1":                 "cannot be combined",
		"n?touch=0":                       "invalid TTL",
		"text?increment=1":                "is not a 64-bit integer",
	} {
		requireError(t, f.do("POST", "/v1/kv/"+target, ""), http.StatusBadRequest, problem.BadRequest, detail)
	}

	requireError(t, f.do("POST", "/v1/kv/n?increment=1", "5"), http.StatusBadRequest, problem.BadRequest, "no request body")
	require.Equal(t, map[string]string{"n": "1", "text": "x"}, f.content())
}
