package httpd

import (
	"io"
	"net/http"
	"testing"
	"testing/synctest"
	"time"

	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"

	"understudy.example/pkg/testkit/memnet"
)

// A client that closes its sending side after a whole request still waits for the answer.
func TestHalfClosedConnections(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := memnet.New(1)
		ln, err := n.Host("server").Listen(t.Context(), "server:80")
		require.NoError(t, err)
		conns := newConnections(ln, 8, zerolog.Nop())
		server := conns.server(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			select {
			case <-time.After(time.Second):
				_, _ = io.WriteString(w, "answered")
			case <-r.Context().Done():
				_, _ = io.WriteString(w, "ended")
			}
		}))
		go func() { _ = server.Serve(conns) }()
		defer server.Close()
		for request, answer := range map[string]string{
			"GET /v1/state": "answered", "PUT /v1/kv/a": "answered", "POST /v3/kv/put": "answered", "GET /v1/maps/m/kv/a": "answered", "GET /health": "answered",
			"GET /v1/watch": "ended", "GET /v1/maps/m/watch": "ended", "POST /v3/watch": "ended", "GET /v1/events": "ended", "POST /v1/switchover": "ended",
		} {
			conn, err := n.Host("client").Dial(t.Context(), "tcp", "server:80")
			require.NoError(t, err)
			_, err = io.WriteString(conn, request+" HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")
			require.NoError(t, err)
			require.NoError(t, conn.(interface{ CloseWrite() error }).CloseWrite())
			text, err := io.ReadAll(conn)
			require.NoError(t, err)
			require.Contains(t, string(text), "200 OK", request)
			require.Contains(t, string(text), answer, request)
			require.NoError(t, conn.Close())
		}
		synctest.Wait()
		require.Empty(t, conns.open)
	})
}
