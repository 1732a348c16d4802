package httpapi

import (
	"context"
	"encoding/json"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/transport/wire"
)

func TestState_Get(t *testing.T) {
	f := newFixture(t)
	require.JSONEq(t, "{}", f.do("GET", "/v1/state", "").Body.String())
	f.set("name", "Ada\r\n\t\"\\\x01é", "raw", "\xff")
	for range 2 { // the second response may be cached
		w := f.do("GET", "/v1/state", "")
		require.Equal(t, http.StatusOK, w.Code)
		require.JSONEq(t, `{"name":"Ada\r\n\t\"\\\u0001é","raw":{"base64":"/w=="}}`, w.Body.String())
		for name, want := range map[string]string{
			"Content-Type": "application/json", "Cache-Control": "no-cache", wire.HeaderNode: "app1", wire.HeaderRevision: "2",
		} {
			require.Equal(t, want, w.Header().Get(name), name)
		}
	}
	f.set("raw", "text")
	require.Contains(t, f.do("GET", "/v1/state", "").Body.String(), `"raw":"text"`)
}

// A large value is escaped and sent in chunks, which must not split a UTF-8 sequence.
func TestState_ChunksLargeValues(t *testing.T) {
	text, raw := strings.Repeat("aé\n", 100_000), strings.Repeat("\xff\x00", 100_000)
	f := newFixture(t, "text", text, "raw", raw)
	w := f.do("GET", "/v1/state", "")
	var got struct {
		Text string
		Raw  struct{ Base64 []byte }
	}
	require.NoError(t, json.Unmarshal(w.Body.Bytes(), &got))
	require.Equal(t, text, got.Text)
	require.Equal(t, raw, string(got.Raw.Base64))
}

// JSON cannot represent raw bytes, so binary keys use a special encoding in requests and responses.
func TestState_BinaryKeys(t *testing.T) {
	f := newFixture(t, "\xff\x00", "1")
	require.Equal(t, http.StatusOK, f.do("PATCH", "/v1/state", `{"base64:_w":"2","base64:YmFzZTY0Og":"3"}`).Code)
	require.Equal(t, map[string]string{"\xff\x00": "1", "\xff": "2", "base64:": "3"}, f.content())
	require.JSONEq(t, `{"base64:_wA":"1","base64:_w":"2","base64:YmFzZTY0Og":"3"}`, f.do("GET", "/v1/state", "").Body.String())
	require.Contains(t, f.do("GET", "/v1/kv?prefix=%ff&limit=1", "").Body.String(), `"next":"base64:_w"`)
	require.Contains(t, f.do("GET", "/v1/kv?prefix=%ff&after=base64:_w", "").Body.String(), `[{"key":"base64:_wA","value":"1"`)
	requireError(t, f.do("PATCH", "/v1/state", `{"base64:/w==":"4"}`), http.StatusBadRequest, problem.BadRequest, `"base64:" must be followed by`)
}

func TestState_ReadsFromNamedReplica(t *testing.T) {
	f := newFixture(t, "a", "1")
	require.JSONEq(t, `{"a":"1"}`, f.do("GET", "/v1/state?from=app2", "").Body.String())
	requireError(t, f.do("GET", "/v1/state?from=app9", ""), http.StatusNotFound, problem.NotFound, "no node is named app9")
	requireError(t, f.do("GET", "/v1/state?from=", ""), http.StatusBadRequest, problem.BadRequest, "from is empty")
}

func TestPatch_WritesAtomically(t *testing.T) {
	f := newFixture(t, "name", "Ada", "gone", "x")
	w := f.do("PATCH", "/v1/state", `{"name": "Grace", "gone": null, "absent": null, "new": ""}`)
	require.Equal(t, http.StatusOK, w.Code, w.Body)
	require.JSONEq(t, `{"name":"Grace","new":""}`, w.Body.String())
	require.Equal(t, "2", w.Header().Get(wire.HeaderReplicas))
	require.Equal(t, "4", w.Header().Get(wire.HeaderRevision), "one transaction")
	require.Equal(t, kv.Session, f.reads[0].Consistency)
	require.EqualValues(t, 4, f.reads[0].MinRevision, "the response reflects the write")

	w = f.do("PATCH", "/v1/state", `{}`)
	require.JSONEq(t, `{"name":"Grace","new":""}`, w.Body.String())
	require.Len(t, f.writes, 1, "there was nothing to write")
}

func TestPatch_PreferMinimal(t *testing.T) {
	for header, applied := range map[string]bool{
		"return=minimal": true, "respond-async, Return=Minimal": true, "return=representation": false, "return=minimalist": false,
	} {
		f := newFixture(t)
		w := f.do("PATCH", "/v1/state", `{"a":"1"}`, "Prefer: "+header)
		require.Equal(t, map[string]string{"a": "1"}, f.content())
		if !applied {
			require.JSONEq(t, `{"a":"1"}`, w.Body.String())
			continue
		}
		require.Equal(t, http.StatusNoContent, w.Code)
		require.Equal(t, "return=minimal", w.Header().Get("Preference-Applied"))
		require.Empty(t, f.reads)
	}
}

// fakePages is a paginated result. If err is set, it is returned after the last page.
type fakePages struct {
	remaining [][]*kv.Entry
	err       error
}

func (p *fakePages) read(context.Context, *kv.RangeRequest) (*kv.RangeResult, error) {
	if len(p.remaining) == 0 {
		return nil, p.err
	}
	next := p.remaining[0]
	p.remaining = p.remaining[1:]
	return &kv.RangeResult{Entries: next, More: len(p.remaining) > 0 || p.err != nil}, nil
}

// begin stores the first page in res.
func (p *fakePages) begin(res *kv.RangeResult, r *kv.RangeRequest) {
	first, _ := p.read(context.Background(), r)
	res.Entries, res.More = first.Entries, first.More
	res.SetPageReader(r, p.read)
}

var errLost = problem.Errorf(problem.NoPrimary, "there is no primary")

// An error would make the client retry a write that was already applied.
func TestPatch_SucceedsIfReadBackFails(t *testing.T) {
	f := newFixture(t)
	f.response = func(res *kv.RangeResult, r *kv.RangeRequest) { (&fakePages{[][]*kv.Entry{nil}, errLost}).begin(res, r) }
	w := f.do("PATCH", "/v1/state", `{"a":"1"}`)
	require.Equal(t, http.StatusNoContent, w.Code, w.Body)
	require.Equal(t, "2", w.Header().Get(wire.HeaderRevision))
	requireError(t, f.do("PATCH", "/v1/state", `{}`), http.StatusServiceUnavailable, problem.NoPrimary, "there is no primary")
}

// Once the status is sent, only an aborted connection can signal that the response is incomplete.
func TestRead_PartialResponseAbortsConnection(t *testing.T) {
	f := newFixture(t)
	srv := httptest.NewServer(f.api)
	defer srv.Close()
	f.response = func(res *kv.RangeResult, r *kv.RangeRequest) {
		(&fakePages{[][]*kv.Entry{{{Key: "a", Value: strings.Repeat("v", 2*chunkSize), Version: 1}}}, errLost}).begin(res, r)
	}
	for _, path := range []string{PathState, PathKeys} {
		r, err := http.NewRequestWithContext(t.Context(), http.MethodGet, srv.URL+path, http.NoBody)
		require.NoError(t, err)
		response, err := srv.Client().Do(r)
		if err == nil {
			err = json.NewDecoder(response.Body).Decode(new(any))
			require.NoError(t, response.Body.Close())
		}
		require.ErrorContains(t, err, "EOF")
	}
	srv.Close()
}

// closedWriter is a ResponseWriter whose client has disconnected.
type closedWriter struct{ http.ResponseWriter }

// Write implements [http.ResponseWriter].
func (closedWriter) Write([]byte) (int, error) { return 0, net.ErrClosed }

// A large map may be fetched from another node, and its revision may be compacted during the read.
func TestRead_RestartsAfterCompaction(t *testing.T) {
	f := newFixture(t, "a", "1")
	for path, want := range map[string]string{PathState: `{"a":"1"}`, PathKeys: `{"items":[{"key":"a","value":"1","etag":"\"2\""}]}`} {
		times := 3
		f.response = func(res *kv.RangeResult, r *kv.RangeRequest) {
			times--
			if times > 0 {
				(&fakePages{[][]*kv.Entry{nil}, problem.Errorf(problem.Compacted, "it is forgotten")}).begin(res, r)
			}
		}
		require.Equal(t, http.StatusGone, f.do("GET", path+"?revision=2", "").Code)
		times = 3
		w := f.do("GET", path, "")
		require.Equal(t, http.StatusOK, w.Code, w.Body)
		require.JSONEq(t, want, w.Body.String())
	}
}

func TestRead_StopsAfterDisconnect(t *testing.T) {
	f := newFixture(t)
	large := []*kv.Entry{{Key: "a", Value: strings.Repeat("v", 2*chunkSize), Version: 1}}
	for _, path := range []string{PathState, PathKeys} {
		rest := &fakePages{remaining: [][]*kv.Entry{large, large, large}}
		f.response = rest.begin
		f.api.ServeHTTP(closedWriter{httptest.NewRecorder()}, httptest.NewRequestWithContext(t.Context(), http.MethodGet, path, http.NoBody))
		require.Len(t, rest.remaining, 1, "only one page is read ahead")
	}
}

func TestPatch_RejectsInvalid(t *testing.T) {
	for name, c := range map[string]struct{ body, header, query, detail string }{
		"empty":      {"", "", "", "empty request body: expected a JSON object"},
		"number":     {`{"age": 41}`, "", "", `value of key "age" is a number: expected a string, or null to delete the key`},
		"array":      {`[{"a": "b"}]`, "", "", "found an array at byte 0, expected an object"},
		"twice":      {`{"a": "1", "a": "2"}`, "", "", `duplicate key "a"`},
		"trailing":   {`{"a": "1"} x`, "", "", "after the top-level object"},
		"not UTF-8":  {"{\"a\": \"\xff\"}", "", "", "invalid UTF-8"},
		"condition":  {`{"a": "1"}`, `If-Match: "2"`, "", "conditional headers apply to a single key"},
		"none-match": {`{"a": "1"}`, `If-None-Match: *`, "", "conditional headers apply to a single key"},
		"query":      {`{"a": "1"}`, "", "?from=app1", `unknown query parameter "from": this request accepts none`},
	} {
		t.Run(name, func(t *testing.T) {
			f := newFixture(t)
			var headers []string
			if c.header != "" {
				headers = []string{c.header}
			}
			requireError(t, f.do("PATCH", "/v1/state"+c.query, c.body, headers...), http.StatusBadRequest, problem.BadRequest, c.detail)
			require.Empty(t, f.writes)
		})
	}
}
