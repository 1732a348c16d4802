package httpapi

import (
	"encoding/json"
	"fmt"
	"net/http"
	"net/url"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/transport/wire"
)

func (f *fixture) page(q url.Values) (p wire.Page) {
	f.t.Helper()
	w := f.do("GET", "/v1/kv?"+q.Encode(), "")
	require.Equal(f.t, http.StatusOK, w.Code, w.Body)
	require.NoError(f.t, json.Unmarshal(w.Body.Bytes(), &p))
	return p
}

func TestList_ReturnsEntries(t *testing.T) {
	f := newFixture(t)
	require.JSONEq(t, `{"items": []}`, f.do("GET", "/v1/kv", "").Body.String())
	f = newFixture(t, "b", "", "a", "text", "c", "\xff")
	w := f.do("GET", "/v1/kv", "")
	require.JSONEq(t, `{"items": [
		{"key": "a", "value": "text", "etag": "\"3\""},
		{"key": "b", "value": "", "etag": "\"2\""},
		{"key": "c", "base64": "/w==", "etag": "\"4\""}]}`, w.Body.String())
	require.Equal(t, "4", w.Header().Get(wire.HeaderRevision))
	require.Equal(t, "application/json", w.Header().Get("Content-Type"))
}

func TestList_Paginates(t *testing.T) {
	f := newFixture(t, "p", "before", "p0", "behind")
	var want []string
	for i := range 250 {
		want = append(want, fmt.Sprintf("p/%03d", i))
		f.set(want[i], "v")
	}
	for limit, pages := range map[string]int{"": 3, "125": 2, "249": 2, "250": 1, "1000": 1} {
		q := url.Values{"prefix": {"p/"}}
		if limit != "" {
			q.Set("limit", limit)
		}
		var got []string
		count := 0
		for more := true; more; count++ {
			p := f.page(q)
			for _, item := range p.Items {
				got = append(got, item.Key)
			}
			q.Set("after", p.Next)
			more = p.Next != ""
		}
		require.Equal(t, want, got, "limit %s", limit)
		require.Equal(t, pages, count, "limit %s: the last page has no next key", limit)
	}
	require.Empty(t, f.page(url.Values{"prefix": {"p/"}, "after": {"q"}}).Items)
	require.Len(t, f.page(url.Values{"prefix": {"p/"}, "after": {"a"}}).Items, 100)
}

func TestList_LimitsPageBytes(t *testing.T) {
	f := newFixture(t)
	for i := range 5 {
		f.set(fmt.Sprint(i), strings.Repeat("v", 1<<20))
	}
	p := f.page(url.Values{"limit": {"1000"}})
	require.Len(t, p.Items, 3)
	require.Equal(t, "2", p.Next)
	p = f.page(url.Values{"after": {p.Next}})
	require.Len(t, p.Items, 2)
	require.Empty(t, p.Next)
}
