package proxyunit

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/sys/systemd"
)

const listenFile = "/etc/systemd/system/understudy-proxy@shop.socket.d/listen.conf"

func write(t *testing.T, r systemd.Root, name, text string) {
	t.Helper()
	require.NoError(t, os.MkdirAll(filepath.Dir(r.Path(name)), 0o755))
	require.NoError(t, os.WriteFile(r.Path(name), []byte(text), 0o644))
}

func rootWith(t *testing.T, name, text string) systemd.Root {
	t.Helper()
	r := systemd.Root(t.TempDir())
	write(t, r, name, text)
	return r
}

func TestInstalled_HasFirstAddress(t *testing.T) {
	for text, want := range map[string]string{
		"[Socket]\nListenStream=\nListenStream=127.0.0.1:1\nListenStream=[::1]:1\n": "127.0.0.1:1",
		"ListenStream=127.0.0.1:1\nListenStream=\n ListenStream=/run/shop.sock\r\n": "/run/shop.sock",
		"#ListenStream=127.0.0.1:1\n": "",
		"ListenStream=127.0.0.1:1\nListenStream = \nListenStream\t= 127.0.0.1:2 \n": "127.0.0.1:2",
		"# about\\\nListenStream=\\\n  127.0.0.1:1\n":                               "127.0.0.1:1",
	} {
		r := rootWith(t, listenFile, text)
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

func TestInstalled_AppliesDropInsAsSystemdDoes(t *testing.T) {
	const moved = "ListenStream=\nListenStream=127.0.0.1:2"
	for name, want := range map[string]string{
		"/run/systemd/system/understudy-proxy@shop.socket.d/override.conf":  "127.0.0.1:2",
		"/etc/systemd/system/understudy-proxy@.socket.d/override.conf":      "127.0.0.1:2",
		"/etc/systemd/system/understudy-proxy@.socket.d/listen.conf":        "127.0.0.1:1",
		"/run/systemd/system/understudy-proxy@shop.socket.d/listen.conf":    "127.0.0.1:1",
		"/etc/systemd/system/understudy-proxy@shop.socket.d/10-port.conf":   "127.0.0.1:1",
		"/etc/systemd/system/understudy-proxy@shop.socket.d/override.conf~": "127.0.0.1:1",
		"/etc/systemd/system/understudy-proxy@shop.socket.d/old.conf/file":  "127.0.0.1:1",
	} {
		r := rootWith(t, name, moved)
		write(t, r, listenFile, "ListenStream=\nListenStream=127.0.0.1:1")
		require.Equal(t, map[Instance]Proxy{"shop": {Address: want}}, Installed(r), name)
	}
}

func TestInstalled_FindsRelay(t *testing.T) {
	r := rootWith(t, listenFile, "ListenStream=127.0.0.1:1\nListenStream=/run/understudy-proxy/shop/relay.sock")
	for password, isOpen := range map[string]bool{"": true, "secret": false} {
		write(t, r, "/etc/understudy-proxy/shop/relay-password", password)
		require.Equal(t, Proxy{Address: "127.0.0.1:1", HasRelay: true, IsRelayOpen: isOpen}, Installed(r)["shop"])
	}
}
