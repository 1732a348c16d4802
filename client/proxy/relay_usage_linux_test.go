package proxy

import (
	"crypto/rand"
	"errors"
	"io"
	"net"
	"path/filepath"
	"syscall"
	"testing"

	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"

	"understudy.example/client/relay"
	"understudy.example/pkg/testkit/testenv"
)

func TestRelayUsage_RecognizesAnnouncementOnRealSocket(t *testing.T) {
	path := filepath.Join(testenv.SocketDir(t), "relay")
	ln, err := new(net.ListenConfig).Listen(t.Context(), "unix", path)
	require.NoError(t, err)
	u := newRelayUsage(ln, "", zerolog.Nop())
	defer u.Close()

	announcement, err := relay.DialSocket(path)(t.Context(), relay.AnnouncementPrefix+"-"+rand.Text())
	require.NoError(t, err)
	defer announcement.Close()
	client, err := relay.DialSocket(path)(t.Context(), "")
	require.NoError(t, err)
	_, err = io.WriteString(client, "PING")
	require.NoError(t, errors.Join(err, client.Close()))

	accepted, err := u.Accept()
	require.NoError(t, err)
	require.Equal(t, relayUsed, u.currentState())
	_, err = accepted.(syscall.Conn).SyscallConn()
	require.NoError(t, err)
	require.Equal(t, "PING", readToEnd(accepted))
}
