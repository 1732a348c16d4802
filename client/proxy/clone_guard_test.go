package proxy

import (
	"net"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/transport/secure"
)

// Otherwise the kernel would keep retransmitting an abandoned write.
func TestProvisionalConn_ExposesItsSocket(t *testing.T) {
	socket := &net.TCPConn{}
	require.Same(t, socket, secure.Socket(provisionalConn{Conn: socket}))
}
