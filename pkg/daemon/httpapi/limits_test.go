package httpapi

import (
	"context"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/quota"
	"understudy.example/pkg/transport/access"
)

// TestDocumentedLimits has the limits of docs/guarantees.md and docs/http.md for one request: the largest
// that fits, the smallest that does not, and what the client reads then. The numbers are those of
// the documents.
func TestDocumentedLimits(t *testing.T) {
	type request struct{ method, target, body, header string }
	long := strings.Repeat
	patch := func(size int) string { return `{"a":"1"` + long(" ", size-len(`{"a":"1"}`)) + `}` }
	for what, c := range map[string]struct {
		fits, above request
		code        problem.Code
		says        string
	}{
		"a key has up to 1,024 bytes": {
			request{"PUT", "/v1/kv/" + long("k", 1024), "1", ""},
			request{"PUT", "/v1/kv/" + long("k", 1025), "1", ""},
			problem.TooLarge, "a key has 1 to 1024 bytes",
		},
		"a value up to 1.5 MiB": {
			request{"PUT", "/v1/kv/a", long("v", 3<<19), ""},
			request{"PUT", "/v1/kv/a", long("v", 3<<19+1), ""},
			problem.TooLarge, "the body is over 1572864 bytes",
		},
		"a request up to 8 MiB": {
			request{"PATCH", "/v1/state", patch(8 << 20), ""},
			request{"PATCH", "/v1/state", patch(8<<20 + 1), ""},
			problem.TooLarge, "the body is over 8388608 bytes",
		},
		"a page has up to 1,000 keys": {
			request{"GET", "/v1/kv?limit=1000", "", ""},
			request{"GET", "/v1/kv?limit=1001", "", ""},
			problem.BadRequest, "it is a number from 1 to 1000",
		},
		"a prefix is as long as a key": {
			request{"GET", "/v1/kv?prefix=" + long("k", 1024), "", ""},
			request{"GET", "/v1/kv?prefix=" + long("k", 1025), "", ""},
			problem.BadRequest, "a key has at most 1024",
		},
		"an Idempotency-Key has up to 64 characters": {
			request{"PUT", "/v1/kv/a", "1", "Idempotency-Key: " + long("k", 64)},
			request{"PUT", "/v1/kv/a", "1", "Idempotency-Key: " + long("k", 65)},
			problem.BadRequest, "it has 1 to 64",
		},
		"a ttl has whole seconds, one at least": {
			request{"PUT", "/v1/kv/a?ttl=1s", "1", ""},
			request{"PUT", "/v1/kv/a?ttl=999ms", "1", ""},
			problem.BadRequest, "whole seconds, from 1 to 9000000000",
		},
	} {
		t.Run(what, func(t *testing.T) {
			s := newFixture(t)
			send := func(r request) (status int, answer string) {
				var headers []string
				if r.header != "" {
					headers = append(headers, r.header)
				}
				w := s.do(r.method, r.target, r.body, headers...)
				return w.Code, w.Body.String()
			}
			status, answer := send(c.fits)
			require.Less(t, status, 300, answer)
			before := s.content()
			status, answer = send(c.above)
			require.Equal(t, map[problem.Code]int{problem.TooLarge: http.StatusRequestEntityTooLarge, problem.BadRequest: http.StatusBadRequest}[c.code], status)
			require.Contains(t, answer, c.says)
			require.Contains(t, answer, `"code":"`+string(c.code)+`"`)
			require.Equal(t, before, s.content())
		})
	}
}

// The places of a process, for all clients and for one.
func TestDocumentedPlaces(t *testing.T) {
	s := newFixture(t)
	require.Equal(t, []int{5000, 3000}, []int{s.api.requests.PerClient, s.api.watches.PerClient})
	for target, c := range map[string]struct {
		limit *quota.Limit
		most  int
		says  string
	}{
		"/v1/kv/a":           {&s.api.requests, 10_000, "there are 10000 requests under way"},
		"/v1/watch?since=99": {&s.api.watches, 5_000, "there are 5000 watches"},
	} {
		release := occupy(t, c.limit, c.most-1)
		require.Less(t, s.do("GET", target, "").Code, 500, target)
		require.NoError(t, c.limit.Acquire(""))
		refused(t, s.do("GET", target, ""), http.StatusServiceUnavailable, problem.Overloaded, c.says)
		require.Equal(t, c.most, c.limit.Used())
		c.limit.Release("")
		release()
	}
}

// occupy acquires n of a limit, until release is called.
func occupy(t *testing.T, l *quota.Limit, n int) (release func()) {
	t.Helper()
	for range n {
		require.NoError(t, l.Acquire(""))
	}
	return func() {
		for range n {
			l.Release("")
		}
	}
}

func TestTheNumberOfWatchesIsBounded(t *testing.T) {
	s := newFixture(t)
	occupy(t, &s.api.watches, maxWatches)
	w := s.do("GET", "/v1/watch", "")
	refused(t, w, http.StatusServiceUnavailable, problem.Overloaded, "there are 5000 watches")
	require.Equal(t, "1", w.Header().Get("Retry-After"))
	require.EqualValues(t, maxWatches, s.api.Watches())
}

// One client leaves places to others.
func TestTheShareOfAClientIsBounded(t *testing.T) {
	s := newFixture(t)
	get := func(address, path string) *httptest.ResponseRecorder {
		ctx, cancel := context.WithTimeout(access.WithAddress(t.Context(), address), 10*time.Millisecond)
		defer cancel()
		return s.send(httptest.NewRequestWithContext(ctx, "GET", path, nil))
	}
	for path, limit := range map[string]*quota.Limit{"/v1/watch": &s.api.watches, "/v1/state": &s.api.requests} {
		for range limit.PerClient - 1 {
			require.NoError(t, limit.Acquire("192.0.2.1"))
		}
		require.Equal(t, http.StatusOK, get("192.0.2.1:1", path).Code)
		require.NoError(t, limit.Acquire("192.0.2.1"))
		refused(t, get("192.0.2.1:2", path), http.StatusServiceUnavailable, problem.Overloaded, "that is the most for one client")
		require.Equal(t, http.StatusOK, get("192.0.2.2:1", path).Code)
		for range limit.PerClient {
			limit.Release("192.0.2.1")
		}
	}
	require.Zero(t, s.api.requests.Used())
	require.Zero(t, s.api.Watches())
}

// While a map has no primary, its requests wait for one. One client must not take all places,
// and other maps go on.
func TestWaitingRequestsAreBounded(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newFixture(t)
		closed := map[protocol.MapID]bool{7: true, 8: true}
		s.api.LacksPrimary = func(id protocol.MapID) bool { return closed[id] }
		s.api.MapNamed = func(name string) (protocol.MapID, error) {
			return map[string]protocol.MapID{"orders": 7, "users": 8}[name], nil
		}
		put := func(from, of string, body io.Reader) *httptest.ResponseRecorder {
			r := httptest.NewRequestWithContext(t.Context(), "PUT", "/v1/maps/"+of+"/kv/a", body)
			r.RemoteAddr, r.ContentLength = from, 1
			return s.send(r)
		}
		serves := func(from, of string) {
			t.Helper()
			require.Equal(t, http.StatusNoContent, put(from, of, strings.NewReader("x")).Code)
		}
		overloaded := func(from, of, words string) {
			t.Helper()
			refused(t, put(from, of, strings.NewReader("x")), http.StatusServiceUnavailable, problem.Overloaded, words)
		}
		release := make(chan struct{})
		fill := func(from string) {
			for range maxWaitingPerAddress {
				go put(from, "orders", held{release})
			}
			synctest.Wait()
		}
		fill("192.0.2.1:1")
		overloaded("192.0.2.1:2", "orders", "192.0.2.1 (map 7) has 2500 requests that wait for a primary")
		serves("192.0.2.2:1", "orders")
		serves("192.0.2.1:2", "users")
		for _, other := range []string{"192.0.2.2:1", "192.0.2.3:1", "192.0.2.4:1"} {
			fill(other)
		}
		overloaded("192.0.2.5:1", "users", "there are 10000 requests that wait for a primary")
		serves("192.0.2.1:2", "default")
		closed[7] = false
		serves("192.0.2.1:2", "orders")
		close(release)
		synctest.Wait()
		closed[7] = true
		serves("192.0.2.1:2", "orders")
		require.Zero(t, s.api.waiting.Used())
		require.Zero(t, s.api.requests.Used())
	})
}

// held is a body that does not come until it is released, and then is broken.
type held struct{ release chan struct{} }

// Read implements [io.Reader].
func (h held) Read([]byte) (int, error) {
	<-h.release
	return 0, io.ErrUnexpectedEOF
}
