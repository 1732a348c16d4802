package httpapi

import (
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/wire"
)

// Whoever sends a write once more, because the answer was lost, is told what came of the
// first, whatever others have written since.
func TestAWriteIsCarriedOutOnce(t *testing.T) {
	const id = "Idempotency-Key: mine"
	for name, c := range map[string]struct {
		method, target, body, header string
		status                       int
	}{
		"put":         {"PUT", "/v1/kv/b", "2", "", http.StatusNoContent},
		"put if":      {"PUT", "/v1/kv/a", "2", `If-Match: "2"`, http.StatusNoContent},
		"refused":     {"PUT", "/v1/kv/a", "2", "If-None-Match: *", http.StatusPreconditionFailed},
		"delete":      {"DELETE", "/v1/kv/a", "", "", http.StatusNoContent},
		"delete none": {"DELETE", "/v1/kv/none", "", "", http.StatusNotFound},
		"patch":       {"PATCH", "/v1/state", `{"a": "2", "b": null}`, "", http.StatusOK},
	} {
		t.Run(name, func(t *testing.T) {
			s := newScene(t, "a", "1")
			headers := []string{id}
			if c.header != "" {
				headers = append(headers, c.header)
			}
			first := s.do(c.method, c.target, c.body, headers...)
			require.Equal(t, c.status, first.Code, first.Body)
			require.Empty(t, first.Header().Get(wire.HeaderRepeated))
			s.set("a", "other", "none", "other", "b", "other")
			again := s.do(c.method, c.target, c.body, headers...)
			require.Equal(t, c.status, again.Code, again.Body)
			require.Equal(t, "true", again.Header().Get(wire.HeaderRepeated))
			require.Equal(t, first.Header().Get("ETag"), again.Header().Get("ETag"))
			require.Equal(t, map[string]string{"a": "other", "none": "other", "b": "other"}, s.content())
		})
	}
}

// A write whose outcome is not known names the key to ask again with. It is taken as it was
// told.
func TestTheKeyOfAnAnswerIsTaken(t *testing.T) {
	s := newScene(t)
	id := kv.ID{Session: [16]byte{1, 2}, Birth: 1, Serial: 9}
	s.err = &problem.Error{Code: problem.OutcomeUnknown, Detail: "unknown", Key: id.AsKey()}
	w := s.do("PUT", "/v1/kv/a", "1")
	refused(t, w, http.StatusGatewayTimeout, problem.OutcomeUnknown, "unknown")
	require.Contains(t, w.Body.String(), `"key":"`+id.AsKey()+`"`)
	s.err = nil
	require.Equal(t, http.StatusNoContent, s.do("PUT", "/v1/kv/a", "1", "Idempotency-Key: "+id.AsKey()).Code)
	require.Equal(t, id, s.writes[1].ID)
}

// A map counts the keys of each client.
func TestAWriteHasTheClientThatChoseItsKey(t *testing.T) {
	s := newScene(t)
	for _, call := range [][3]string{{"PUT", "/v1/kv/a", "2"}, {"PATCH", "/v1/state", `{"a":"2"}`}} {
		r := httptest.NewRequestWithContext(access.WithAddress(t.Context(), "192.0.2.1:99"), call[0], call[1], strings.NewReader(call[2]))
		r.Header.Set(wire.HeaderKey, "mine"+call[0])
		require.Less(t, s.send(r).Code, 300)
		require.Equal(t, kv.ID{Key: "mine" + call[0]}.ChosenBy("192.0.2.1"), s.writes[len(s.writes)-1].ID)
	}
}

func TestIDsThatAreRefused(t *testing.T) {
	s := newScene(t, "a", "1")
	for _, call := range [][3]string{{"PUT", "/v1/kv/a", "2"}, {"DELETE", "/v1/kv/a", ""}, {"PATCH", "/v1/state", `{"a":"2"}`}} {
		for words, headers := range map[string][]string{
			"the idempotency key has 0 bytes": {"Idempotency-Key: "},
			"it has 1 to 64":                  {"Idempotency-Key: " + strings.Repeat("k", 65)},
			"Idempotency-Key is given more":   {"Idempotency-Key: a", "Idempotency-Key: b"},
			"a key that an answer named":      {"Idempotency-Key: us1.mine"},
			"it is printable ASCII":           {"Idempotency-Key: é"},
		} {
			refused(t, s.do(call[0], call[1], call[2], headers...), http.StatusBadRequest, problem.BadRequest, words)
		}
	}
	require.Empty(t, s.writes)
}
