package frame

import (
	"crypto/tls"
	"net"
	"net/http"
	"net/http/httptest"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// This test uses real sockets with the smallest buffers that the kernel allows, and a peer that never reads.
func TestMaxNonBlocking_FitsSmallestSocketBuffer(t *testing.T) {
	for _, start := range []func(http.Handler) *httptest.Server{httptest.NewServer, httptest.NewTLSServer} {
		accepted := make(chan net.Conn, 1)
		server := start(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			conn, _, _ := Accept(w, r, "test") // nil on an error, which the client also sees
			accepted <- conn
		}))
		t.Cleanup(server.Close)
		socket, err := net.DialTCP("tcp", nil, server.Listener.Addr().(*net.TCPAddr))
		require.NoError(t, err)
		t.Cleanup(func() { _ = socket.Close() })
		require.NoError(t, socket.SetWriteBuffer(1))
		var conn net.Conn = socket
		if server.TLS != nil {
			config := server.Client().Transport.(*http.Transport).TLSClientConfig.Clone()
			config.ServerName = "example.com"
			conn = tls.Client(socket, config)
		}
		_, err = upgrade(conn, "", "/", "test")
		require.NoError(t, err)
		peer := <-accepted
		t.Cleanup(func() { _ = peer.Close() })
		require.NoError(t, conn.SetWriteDeadline(time.Now().Add(time.Minute)))
		const uint64Frame = HeaderSize + 8
		for _, size := range []int{uint64Frame, uint64Frame, HeaderSize + MaxNonBlocking + 2*uint64Frame} {
			_, err = conn.Write(make([]byte, size))
			require.NoError(t, err)
		}
	}
}
