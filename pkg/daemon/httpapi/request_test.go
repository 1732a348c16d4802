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
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/sys/quota"
	"understudy.example/pkg/transport/wire"
)

func TestUnknownPathsAndMethods(t *testing.T) {
	s := newScene(t)
	for _, target := range []string{"/v1", "/v1/kvx", "//v1/state", "/v1/state/"} {
		refused(t, s.do("GET", target, ""), http.StatusNotFound, problem.NotFound, "there is nothing at "+target)
	}
	for target, allow := range map[string]string{"/v1/state": "GET, PATCH", "/v1/kv": "GET", "/v1/kv/a": "GET, PUT, DELETE", "/v1/watch": "GET"} {
		w := s.do("POST", target, "x")
		refused(t, w, http.StatusMethodNotAllowed, problem.BadRequest, "POST is not allowed for "+target)
		require.Equal(t, allow, w.Header().Get("Allow"))
	}
	require.Empty(t, s.writes)
}

func TestHowFreshAReadIs(t *testing.T) {
	s := newScene(t, "a", "1")
	for _, c := range []struct {
		headers []string
		level   kv.Level
		least   kv.Revision
	}{
		{nil, kv.Linearizable, 0},
		{[]string{"Understudy-Consistency: linearizable"}, kv.Linearizable, 0},
		{[]string{"Understudy-Consistency: session", "Understudy-Revision: 2"}, kv.Session, 2},
		{[]string{"Understudy-Consistency: stale"}, kv.Stale, 0},
	} {
		for _, target := range []string{"/v1/kv/a", "/v1/kv", "/v1/state", "/v1/state?from=app2"} {
			s.reads = nil
			require.Equal(t, http.StatusOK, s.do("GET", target, "", c.headers...).Code)
			require.Equal(t, c.level, s.reads[0].Level)
			require.Equal(t, c.least, s.reads[0].Least)
		}
	}
	s.reads = nil
	for header, words := range map[string]string{
		"Understudy-Consistency: strong": "it is linearizable, session or stale",
		"Understudy-Revision: 3.1":       `Understudy-Revision: revision "3.1" is not a number such as 1042`,
	} {
		for _, target := range []string{"/v1/kv/a", "/v1/kv", "/v1/state", "/v1/watch"} {
			refused(t, s.do("GET", target, "", header), http.StatusBadRequest, problem.BadRequest, words)
		}
	}
	refused(t, s.do("GET", "/v1/state", "", "Understudy-Consistency: stale", "Understudy-Consistency: session"), http.StatusBadRequest, problem.BadRequest, "Understudy-Consistency")
	require.Empty(t, s.reads)
}

func TestQueriesThatAreRefused(t *testing.T) {
	s := newScene(t)
	for target, words := range map[string]string{
		"/v1/state?form=app1":           `the query has a parameter "form": known here is from`,
		"/v1/state?from=app1&from=app2": "the query gives from more than once",
		"/v1/state?from=%zz":            "the query is not valid",
		"/v1/kv?prefx=a":                `the query has a parameter "prefx": known here is prefix, after, limit`,
		"/v1/kv?limit=0":                `limit is "0": it is a number from 1 to 1000`,
		"/v1/kv?limit=1001":             `limit is "1001"`,
		"/v1/kv?limit=":                 `limit is ""`,
		"/v1/kv?after=base64:*":         `after "base64:" come the bytes in base64url without "="`,
	} {
		refused(t, s.do("GET", target, ""), http.StatusBadRequest, problem.BadRequest, words)
	}
	refused(t, s.do("GET", "/v1/kv?prefix="+strings.Repeat("k", 1025), ""), http.StatusBadRequest, problem.BadRequest, "prefix has 1025 bytes: a key has at most 1024")
	refused(t, s.do("GET", "/v1/kv?after="+strings.Repeat("k", 1025), ""), http.StatusRequestEntityTooLarge, problem.TooLarge, "has 1025 bytes")
	require.Empty(t, s.reads)
}

// An error of the service keeps its code, and one without is no success either.
func TestErrorsOfTheService(t *testing.T) {
	s := newScene(t)
	for _, c := range []struct {
		err    error
		status int
		code   problem.Code
	}{
		{&problem.Error{Code: problem.NoPrimary, Detail: "so it is", RetryAfter: time.Second}, http.StatusServiceUnavailable, problem.NoPrimary},
		{problem.Errorf(problem.DiskFull, "so it is"), http.StatusInsufficientStorage, problem.DiskFull},
		{errors.New("so it is"), http.StatusInternalServerError, "internal"},
	} {
		s.err = c.err
		for _, call := range [][2]string{
			{"GET", "/v1/kv/a"}, {"PUT", "/v1/kv/a"}, {"DELETE", "/v1/kv/a"}, {"GET", "/v1/kv"}, {"GET", "/v1/state"}, {"PATCH", "/v1/state"}, {"GET", "/v1/watch"},
		} {
			w := s.do(call[0], call[1], `{"a":"1"}`)
			refused(t, w, c.status, c.code, "so it is")
			require.Equal(t, "m1", w.Header().Get(wire.HeaderNode))
			require.Equal(t, c.code == problem.NoPrimary, w.Header().Get("Retry-After") == "1")
		}
	}
}

func TestWhatIsMeasured(t *testing.T) {
	s := newScene(t, "a", "1")
	var got []string
	s.api.Observe = func(operation string, status int, node string, _ time.Duration) {
		got = append(got, fmt.Sprint(operation, " ", status, " ", node))
	}
	s.do("GET", "/v1/kv/a", "")
	s.do("HEAD", "/v1/kv/b", "")
	s.do("GET", "/v1/kv/a", "", `If-None-Match: *`)
	s.do("PATCH", "/v1/state", "x")
	s.do("POST", "/v1/state", "")
	require.Equal(t, []string{"get 200 app1", "get 404 app1", "get 304 app1", "patch 400 ", "other 405 "}, got, "where no replica has answered, there is no node")
}

// chunked is a request whose length is not announced.
func chunked(t *testing.T, method, target string, body io.Reader) *http.Request {
	r := httptest.NewRequestWithContext(t.Context(), method, target, io.MultiReader(body))
	require.EqualValues(t, -1, r.ContentLength)
	return r
}

func TestTheSizeOfBodies(t *testing.T) {
	value := strings.Repeat("v", kv.MaxValue)
	s := newScene(t)
	require.Equal(t, http.StatusNoContent, s.do("PUT", "/v1/kv/a", value).Code)
	require.Equal(t, http.StatusNoContent, s.send(chunked(t, "PUT", "/v1/kv/b", strings.NewReader(value))).Code)
	require.Equal(t, map[string]string{"a": value, "b": value}, s.content())
	half := value[:600<<10]
	require.Equal(t, http.StatusOK, s.do("PATCH", "/v1/state", `{"c":"`+half+`","d":"`+half+`"}`).Code, "a patch may have more than a value")

	s.writes = nil
	patch := `{"a":"1"` + strings.Repeat(" ", kv.MaxTxn) + `}`
	for _, r := range []*http.Request{
		httptest.NewRequestWithContext(t.Context(), "PUT", "/v1/kv/c", strings.NewReader(value+"v")),
		chunked(t, "PUT", "/v1/kv/c", strings.NewReader(value+"v")),
	} {
		refused(t, s.send(r), http.StatusRequestEntityTooLarge, problem.TooLarge, "the body is over 1572864 bytes")
	}
	unread := chunked(t, "PUT", "/v1/kv/c", iotest.ErrReader(errors.New("it was read")))
	unread.ContentLength = kv.MaxValue + 1
	refused(t, s.send(unread), http.StatusRequestEntityTooLarge, problem.TooLarge, "the body is over")
	refused(t, s.do("PATCH", "/v1/state", patch), http.StatusRequestEntityTooLarge, problem.TooLarge, "the body is over 8388608 bytes")
	require.Empty(t, s.writes)
}

func TestABodyThatIsNotWholeIsNotWritten(t *testing.T) {
	s := newScene(t)
	for _, length := range []int64{5, quota.SmallRequest + 1, -1} {
		r := chunked(t, "PUT", "/v1/kv/a", io.MultiReader(strings.NewReader("v"), iotest.ErrReader(io.ErrUnexpectedEOF)))
		r.ContentLength = length
		refused(t, s.send(r), http.StatusBadRequest, problem.BadRequest, "the body could not be read to its end")
	}
	refused(t, s.do("PUT", "/v1/kv/a", "v", "Content-Range: bytes 0-0/5"), http.StatusBadRequest, problem.BadRequest, "a value is written as a whole")
	require.Empty(t, s.writes)
}

// Bodies share the memory of the process. A large one waits for room, but not for ever.
func TestBodiesWaitForMemory(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newScene(t)
		memory := quota.NewBudget(4<<20, nil)
		s.api.Budget = memory
		other := memory.Memory()
		require.True(t, other.TryAcquire(t.Context(), 3<<20))
		value := strings.Repeat("v", kv.MaxValue)
		began := time.Now()
		refused(t, s.do("PUT", "/v1/kv/a", value), http.StatusServiceUnavailable, problem.Overloaded, "there is no room for")
		require.Equal(t, quota.AcquireTimeout, time.Since(began))
		require.Equal(t, http.StatusNoContent, s.do("PUT", "/v1/kv/a", "small").Code)

		time.AfterFunc(time.Second, func() { other.Release() })
		require.Equal(t, http.StatusNoContent, s.do("PUT", "/v1/kv/a", value).Code)
		require.Zero(t, memory.Used(), "all is given back")
	})
}
