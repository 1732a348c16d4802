package uiserver

import (
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/testkit/grants"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/webui"
)

func TestIndex_ServesHTMLToBrowsers(t *testing.T) {
	index := Index(nil, func(w http.ResponseWriter, _ *http.Request) { _, _ = w.Write([]byte("text")) })
	get := func(accept string) *httptest.ResponseRecorder {
		r := httptest.NewRequestWithContext(t.Context(), http.MethodGet, Path, http.NoBody)
		r.Header.Set("Accept", accept)
		w := httptest.NewRecorder()
		index(w, r)
		require.Equal(t, "Accept", w.Header().Get("Vary"))
		return w
	}
	w := get("text/html,application/xhtml+xml,*/*;q=0.8")
	require.Contains(t, w.Body.String(), "<!doctype html>")
	require.Equal(t, "text/html; charset=utf-8", w.Header().Get("Content-Type"))
	require.Contains(t, w.Header().Get("Content-Security-Policy"), "default-src 'none'; script-src 'self';")
	require.Equal(t, "text", get("*/*").Body.String())
}

// Non-browser clients receive the status of all maps at the same path.
func TestIndex_TextRequiresAllMapsPermission(t *testing.T) {
	password, hash := access.NewPassword("ann")
	users := new(access.Users)
	users.Set(protocol.Users{Version: 1, List: []protocol.User{{Name: "ann", Grants: grants.OneMap(protocol.PermRead, 7), Passwords: [][]byte{hash}}}})
	guard := access.NewGuard()
	guard.Users = users
	index := guard.Handler(Index(users, func(w http.ResponseWriter, _ *http.Request) { _, _ = w.Write([]byte("text")) }))
	for accept, status := range map[string]int{"text/html": http.StatusOK, "*/*": http.StatusForbidden} {
		r := httptest.NewRequestWithContext(access.WithPeer(t.Context(), access.Peer{Encrypted: true}), http.MethodGet, "https://127.0.0.1/", http.NoBody)
		r.Header.Set("Accept", accept)
		r.Header.Set("Authorization", access.Authorization("ann", password))
		w := httptest.NewRecorder()
		index.ServeHTTP(w, r)
		require.Equal(t, status, w.Code, w.Body)
	}
}

func TestServeFile(t *testing.T) {
	get := func(path string) *httptest.ResponseRecorder {
		w := httptest.NewRecorder()
		webui.ServeFile(w, httptest.NewRequestWithContext(t.Context(), http.MethodGet, path, http.NoBody))
		return w
	}
	for path, kind := range map[string]string{"/page/main.js": "text/javascript", "/page/page.css": "text/css", "/page/icon.svg": "image/svg+xml"} {
		w := get(path)
		require.Equal(t, http.StatusOK, w.Code, path)
		require.True(t, strings.HasPrefix(w.Header().Get("Content-Type"), kind), w.Header())
	}
	for _, path := range []string{"/page/", "/page/none.js", "/page/../page.go"} {
		w := get(path)
		require.Equal(t, http.StatusNotFound, w.Code, path)
		require.Contains(t, w.Body.String(), "no such path: "+path)
	}
}
