package relay

import (
	"context"
	"io"
	"net"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"
)

// The proxy stops while the client is still sending. A reset would make the client drop the reply, and repeat its command.
func TestRelay_DoesNotResetSendingClient(t *testing.T) {
	ln, err := new(net.ListenConfig).Listen(t.Context(), "tcp", "127.0.0.1:0")
	require.NoError(t, err)
	defer ln.Close()

	var running sync.WaitGroup
	defer running.Wait()
	client, err := new(net.Dialer).DialContext(t.Context(), "tcp", ln.Addr().String())
	require.NoError(t, err)
	defer client.Close()
	accepted, err := ln.Accept()
	require.NoError(t, err)

	near, proxy := net.Pipe()
	r := &Relay{Dial: func(context.Context, string) (net.Conn, error) { return near, nil }}
	running.Go(func() { r.serve(t.Context(), accepted) })
	_, err = io.WriteString(proxy, ":1\r\n")
	require.NoError(t, err)
	require.NoError(t, proxy.Close())

	replies, err := io.ReadAll(client)
	require.NoError(t, err)
	require.Equal(t, ":1\r\n", string(replies))
	for range 10 {
		_, err = io.WriteString(client, "INCR k\r\n")
		require.NoError(t, err)
	}
}
