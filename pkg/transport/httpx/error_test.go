package httpx

import (
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
)

func TestStatus_MatchesMeaningOfEveryCode(t *testing.T) {
	for c, m := range problem.Codes() {
		status := Status(c)
		require.Contains(t, statuses, c)
		require.NotEmpty(t, http.StatusText(status))
		if m.Retryable {
			require.GreaterOrEqual(t, status, 500, "client errors are not retryable")
		}
		switch status {
		case http.StatusServiceUnavailable:
			require.True(t, m.Retryable, "503 implies retryable")
		case http.StatusConflict, http.StatusPreconditionFailed, http.StatusUnprocessableEntity:
			require.Equal(t, problem.ExitRejected, m.Exit)
		}
	}
	require.Len(t, statuses, len(problem.Codes()))
	require.Equal(t, http.StatusInternalServerError, Status("made_up"))
	require.Equal(t, http.StatusGatewayTimeout, ErrorStatus(problem.Errorf(problem.OutcomeUnknown, "x")))
}

// Clients read a limited number of bytes from an error body, and must still find its code.
func TestWriteError_BoundsBodySize(t *testing.T) {
	for _, n := range []int{problem.MaxDetail - 1, problem.MaxDetail, problem.MaxDetail + 1, 1 << 20} {
		for _, worst := range []string{"<", "\x00", "\xff", "ä"} {
			rec := httptest.NewRecorder()
			WriteError(rec, &problem.Error{Code: problem.NotFound, Detail: strings.Repeat(worst, n/len(worst)+1), Key: strings.Repeat("<", 1024)})
			body := rec.Body.Bytes()
			require.Less(t, len(body), MaxError)
			require.Equal(t, problem.NotFound, ParseError(rec.Code, rec.Header(), body).Code)
		}
	}
}

func TestNotAllowed_ListsAllowedMethods(t *testing.T) {
	for _, path := range []string{"/a", "/" + strings.Repeat("&", 20<<10)} {
		rec := httptest.NewRecorder()
		NotAllowed(rec, httptest.NewRequestWithContext(t.Context(), http.MethodPut, path, nil), "GET, POST")
		require.Equal(t, http.StatusMethodNotAllowed, rec.Code)
		require.Equal(t, "GET, POST", rec.Header().Get("Allow"))
		require.Less(t, rec.Body.Len(), MaxError)
		e := ParseError(rec.Code, rec.Header(), rec.Body.Bytes())
		require.Equal(t, problem.BadRequest, e.Code)
		require.Contains(t, e.Detail, "PUT is not allowed for /")
	}
}

func TestError_RoundTrips(t *testing.T) {
	for name, c := range map[string]struct {
		err        error
		status     int
		want       *problem.Error
		retryAfter string
	}{
		"coded":   {problem.Errorf(problem.TooFewReplicas, "1 of 2"), 503, &problem.Error{Code: problem.TooFewReplicas, Detail: "1 of 2"}, ""},
		"wrapped": {fmt.Errorf("get: %w", problem.Errorf(problem.Compacted, "gone")), 410, &problem.Error{Code: problem.Compacted, Detail: "gone"}, ""},
		"retry after": {
			&problem.Error{Code: problem.Overloaded, Detail: "busy", RetryAfter: 3 * time.Second}, 503,
			&problem.Error{Code: problem.Overloaded, Detail: "busy", RetryAfter: 3 * time.Second}, "3",
		},
		"rounded up": {
			&problem.Error{Code: problem.Overloaded, Detail: "busy", RetryAfter: 1200 * time.Millisecond}, 503,
			&problem.Error{Code: problem.Overloaded, Detail: "busy", RetryAfter: 2 * time.Second}, "2",
		},
		"no code":      {errors.New("broken"), 500, &problem.Error{Code: "internal", Detail: "broken"}, ""},
		"unknown code": {problem.Errorf("other", "odd"), 500, &problem.Error{Code: "other", Detail: "odd"}, ""},
		"with a key": {
			&problem.Error{Code: problem.OutcomeUnknown, Detail: "cut", Key: "k 1"}, 504,
			&problem.Error{Code: problem.OutcomeUnknown, Detail: "cut", Key: "k 1"}, "",
		},
		"escaped": {problem.Errorf(problem.BadRequest, "\"<\x00é"), 400, &problem.Error{Code: problem.BadRequest, Detail: "\"<\x00é"}, ""},
	} {
		t.Run(name, func(t *testing.T) {
			rec := httptest.NewRecorder()
			WriteError(rec, c.err)
			require.Equal(t, c.status, rec.Code)
			require.Equal(t, ErrorType, rec.Header().Get("Content-Type"))
			require.Equal(t, "no-store", rec.Header().Get("Cache-Control"))
			require.Equal(t, c.retryAfter, rec.Header().Get("Retry-After"))
			require.Equal(t, c.want, ParseError(rec.Code, rec.Header(), rec.Body.Bytes()))
		})
	}
}

func TestWriteError_WritesProblemDetails(t *testing.T) {
	rec := httptest.NewRecorder()
	WriteError(rec, problem.Errorf(problem.NotPrimary, "app2 is a standby"))
	require.JSONEq(t, `{"type":"about:blank","title":"node is not the primary","status":503,
		"code":"not_primary","retryable":true,"detail":"app2 is a standby"}`, rec.Body.String())
}

func TestParseError_HandlesForeignBodies(t *testing.T) {
	for name, c := range map[string]struct {
		body, detail string
	}{
		"empty":       {"", "server returned status 502: "},
		"html":        {"<h1>Bad Gateway</h1>", "server returned status 502: Bad Gateway"},
		"other json":  {`{"error":"x"}`, `server returned status 502: {"error":"x"}`},
		"wrong shape": {`{"code":7}`, `server returned status 502: {"code":7}`},
		"truncated":   {string(make([]byte, 300)), "server returned status 502: " + string(make([]byte, 200))},
	} {
		t.Run(name, func(t *testing.T) {
			e := ParseError(http.StatusBadGateway, http.Header{"Retry-After": {"5"}}, []byte(c.body))
			require.Equal(t, &problem.Error{Code: "http_502", Detail: c.detail}, e)
			require.False(t, e.Code.Meaning().Retryable)
		})
	}
}

func TestParseError_IgnoresInvalidRetryAfter(t *testing.T) {
	for _, v := range []string{"", "-1", "0", "soon", "9223372037", "Fri, 01 Jan 2027 00:00:00 GMT"} {
		e := ParseError(503, http.Header{"Retry-After": {v}}, []byte(`{"code":"overloaded"}`))
		require.Zero(t, e.RetryAfter, v)
	}
}

func FuzzParse(f *testing.F) {
	f.Add(503, "1", []byte(`{"code":"not_primary","detail":"x"}`))
	f.Add(500, "", []byte(`<html>`))
	f.Add(200, "9223372037", []byte(`{"code":""}`))
	f.Fuzz(func(t *testing.T, status int, after string, body []byte) {
		e := ParseError(status, http.Header{"Retry-After": {after}}, body)
		require.NotEmpty(t, e.Code)
		require.GreaterOrEqual(t, e.RetryAfter, time.Duration(0))
	})
}
