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

func TestAReaderThatTakesNothingIsCut(t *testing.T) {
	inWatch(t, nil, func(t *testing.T, s *watchScene) {
		r := s.open("?since=1")
		defer r.close()
		s.set("a", strings.Repeat("v", 1<<20)) // more than the network holds
		time.Sleep(pieceTimeout - time.Second)
		require.EqualValues(t, 1, s.api.Watches())
		time.Sleep(2 * time.Second)
		require.Zero(t, s.api.Watches())
		_, err := r.Next()
		require.Error(t, err, "what it has is no whole event")
	})
}

// What a slow reader has not taken stays at the source, however much it is.
func TestASlowReaderMissesNothing(t *testing.T) {
	inWatch(t, nil, func(t *testing.T, s *watchScene) {
		r := s.open("?since=1")
		defer r.close()
		for range 60 {
			s.set("a", strings.Repeat("v", 100<<10))
		}
		for range 60 {
			require.Contains(t, r.event()[:10], "batch")
			time.Sleep(time.Second)
		}
	})
}

func TestTheNumberOfWatchesIsBounded(t *testing.T) {
	s := newScene(t)
	occupy(t, &s.api.watches, maxWatches)
	w := s.do("GET", "/v1/watch", "")
	refused(t, w, http.StatusServiceUnavailable, problem.Overloaded, "there are 5000 watches")
	require.Equal(t, "1", w.Header().Get("Retry-After"))
	require.EqualValues(t, maxWatches, s.api.Watches())
}

// One client leaves places to others.
func TestTheShareOfAClientIsBounded(t *testing.T) {
	s := newScene(t)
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
		s := newScene(t)
		closed := map[protocol.MapID]bool{7: true, 8: true}
		s.api.Closed = func(id protocol.MapID) bool { return closed[id] }
		s.api.Maps = func(name string) (protocol.MapID, error) {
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
			for range maxPerClient {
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
