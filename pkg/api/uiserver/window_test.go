package uiserver

import (
	"fmt"
	"net/http"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/redis/collection"
	"understudy.example/pkg/testkit/fakemap"
)

func windowParams(k *Key, offset int) string {
	return fmt.Sprintf("key=k&known=%v&read_at=%v&rank=0&column=0&offset=%d", k.Revision, k.ReadAt, offset)
}

// The key is overwritten after it was opened, and its characters straddle the windows.
func TestWindow_PagesThroughOneVersion(t *testing.T) {
	m := fakemap.New("app1")
	want := strings.Repeat("€", kv.MaxValue/2)
	change := collection.NewLargeString(want).Encode("k", collection.DefaultGeometry, 1)
	for i, page := range change.Pages {
		do(t, m, put(change.Scope.PageKey(change.Name(i)), page))
	}
	do(t, m, put("k", change.Root))
	opened := readData(t, m, "key=k").Open

	do(t, m, kv.Op{Kind: kv.OpDelete, Key: "a", End: kv.NoEnd})
	do(t, m, put("k", "new"))

	var got strings.Builder
	for offset := 0; offset < len(want); offset += textWindowBytes {
		w := readData(t, m, windowParams(opened, offset)).Open.Window
		require.Equal(t, got.Len(), w.From)
		got.WriteString(w.Text)
	}
	require.Zero(t, strings.Compare(want, got.String()))

	require.Equal(t, "82 ac", readData(t, m, windowParams(opened, len(want)-2)+"&format=hex").Open.Window.Text)
	require.Empty(t, readData(t, m, windowParams(opened, 2*len(want))).Open.Window.Text)
}

func TestWindow_RejectsBadQuery(t *testing.T) {
	m := fakemap.New("app1")
	revision := do(t, m, put("k", "v"))
	request := func(query string) (int, string) {
		w := requestData(t.Context(), NewDataReader(m, resolveTestMap, nil), "map=default&"+query)
		return w.Code, w.Body.String()
	}

	for _, query := range []string{"key=k&cursor=x", "key=k&offset=0", windowParams(&Key{}, -1), windowParams(&Key{}, 1<<30)} {
		status, _ := request(query)
		require.Equal(t, http.StatusBadRequest, status, query)
	}

	_, body := request(windowParams(&Key{Revision: revision - 1, ReadAt: revision}, 0))
	require.Contains(t, body, "the key has changed")
}
