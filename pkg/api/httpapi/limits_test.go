package httpapi

import (
	"net/http"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
)

// TestDocumentedLimits checks each per-request limit in docs/guarantees.md and docs/http-api.md: the largest accepted
// request, the smallest rejected one, and the error message. The numbers are copied from the documents.
func TestDocumentedLimits(t *testing.T) {
	type request struct{ method, target, body, header string }
	long := strings.Repeat
	patch := func(size int) string { return `{"a":"1"` + long(" ", size-len(`{"a":"1"}`)) + `}` }
	for name, c := range map[string]struct {
		atLimit, overLimit request
		code               problem.Code
		detail             string
	}{
		"a key has up to 8,192 bytes": {
			request{"PUT", "/v1/kv/" + long("k", 8192), "1", ""},
			request{"PUT", "/v1/kv/" + long("k", 8193), "1", ""},
			problem.TooLarge, "bytes, limit 8192",
		},
		"a value up to 1.5 MiB": {
			request{"PUT", "/v1/kv/a", long("v", 3<<19), ""},
			request{"PUT", "/v1/kv/a", long("v", 3<<19+1), ""},
			problem.TooLarge, "request body exceeds 1572864 bytes",
		},
		"a request up to 8 MiB": {
			request{"PATCH", "/v1/state", patch(8 << 20), ""},
			request{"PATCH", "/v1/state", patch(8<<20 + 1), ""},
			problem.TooLarge, "request body exceeds 8388608 bytes",
		},
		"a page has up to 1,000 keys": {
			request{"GET", "/v1/kv?limit=1000", "", ""},
			request{"GET", "/v1/kv?limit=1001", "", ""},
			problem.BadRequest, "must be a number from 1 to 1000",
		},
		"a prefix is as long as a key": {
			request{"GET", "/v1/kv?prefix=" + long("k", 8192), "", ""},
			request{"GET", "/v1/kv?prefix=" + long("k", 8193), "", ""},
			problem.BadRequest, "limit 8192",
		},
		"an Idempotency-Key has up to 64 characters": {
			request{"PUT", "/v1/kv/a", "1", "Idempotency-Key: " + long("k", 64)},
			request{"PUT", "/v1/kv/a", "1", "Idempotency-Key: " + long("k", 65)},
			problem.BadRequest, "must be 1 to 64",
		},
		"a ttl is positive": {
			request{"PUT", "/v1/kv/a?ttl=1ns", "1", ""},
			request{"PUT", "/v1/kv/a?ttl=0", "1", ""},
			problem.BadRequest, "use a positive duration",
		},
	} {
		t.Run(name, func(t *testing.T) {
			f := newFixture(t)
			send := func(r request) (status int, response string) {
				var headers []string
				if r.header != "" {
					headers = append(headers, r.header)
				}
				w := f.do(r.method, r.target, r.body, headers...)
				return w.Code, w.Body.String()
			}
			status, response := send(c.atLimit)
			require.Less(t, status, 300, response)
			before := f.content()
			status, response = send(c.overLimit)
			require.Equal(t,
				map[problem.Code]int{
					problem.TooLarge: http.StatusRequestEntityTooLarge, problem.BadRequest: http.StatusBadRequest,
				}[c.code],
				status)
			require.Contains(t, response, c.detail)
			require.Contains(t, response, `"code":"`+string(c.code)+`"`)
			require.Equal(t, before, f.content())
		})
	}
}
