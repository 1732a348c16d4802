package proxyunit

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/sys/systemd"
)

func rootWith(t *testing.T, name, text string) systemd.Root {
	t.Helper()
	r := systemd.Root(t.TempDir())
	require.NoError(t, os.MkdirAll(filepath.Dir(r.Path(name)), 0o755))
	require.NoError(t, os.WriteFile(r.Path(name), []byte(text), 0o644))
	return r
}

func TestInstalled_HasFirstAddress(t *testing.T) {
	for text, want := range map[string]string{
		"[Socket]\nListenStream=\nListenStream=127.0.0.1:1\nListenStream=[::1]:1\n": "127.0.0.1:1",
		"ListenStream=127.0.0.1:1\nListenStream=\n ListenStream=/run/shop.sock\r\n": "/run/shop.sock",
		"#ListenStream=127.0.0.1:1\n": "",
	} {
		r := rootWith(t, "/etc/systemd/system/understudy-proxy@shop.socket.d/listen.conf", text)
		require.Equal(t, map[Instance]Proxy{"shop": {Address: want}}, Installed(r), text)
	}
}

func TestInstalled_FollowsLaterDropIn(t *testing.T) {
	const dir = "/etc/systemd/system/understudy-proxy@shop.socket.d/"
	r := rootWith(t, dir+"listen.conf", "ListenStream=\nListenStream=127.0.0.1:1")
	require.NoError(t, os.WriteFile(r.Path(dir+"override.conf"), []byte("ListenStream=\nListenStream=172.17.0.1:2"), 0o600))
	require.NoError(t, os.WriteFile(r.Path(dir+"relay.conf"), []byte("ListenStream=/run/relay.sock"), 0o600))
	require.Equal(t, "172.17.0.1:2", Installed(r)["shop"].Address)
}
