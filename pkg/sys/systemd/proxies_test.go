package systemd

import (
	"os"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestProxies_HaveFirstAddress(t *testing.T) {
	for text, want := range map[string]string{
		"[Socket]\nListenStream=\nListenStream=127.0.0.1:1\nListenStream=[::1]:1\n": "127.0.0.1:1",
		"ListenStream=127.0.0.1:1\nListenStream=\n ListenStream=/run/shop.sock\r\n": "/run/shop.sock",
		"#ListenStream=127.0.0.1:1\n": "",
	} {
		r := rootWith(t, "/etc/systemd/system/understudy-proxy@shop.socket.d/listen.conf", text)
		require.Equal(t, map[string]Proxy{"shop": {Address: want}}, r.Proxies(), text)
	}
}

func TestProxies_FollowLaterDropIn(t *testing.T) {
	const dir = "/etc/systemd/system/understudy-proxy@shop.socket.d/"
	r := rootWith(t, dir+"listen.conf", "ListenStream=\nListenStream=127.0.0.1:1")
	require.NoError(t, os.WriteFile(r.Path(dir+"override.conf"), []byte("ListenStream=\nListenStream=172.17.0.1:2"), 0o600))
	require.NoError(t, os.WriteFile(r.Path(dir+"relay.conf"), []byte("ListenStream=/run/relay.sock"), 0o600))
	require.Equal(t, "172.17.0.1:2", r.Proxies()["shop"].Address)
}

func TestBootID_HasFormatOfSystemd(t *testing.T) {
	require.Equal(t, "12ab34cd", rootWith(t, "/proc/sys/kernel/random/boot_id", "12ab-34cd\n").BootID())
	require.Empty(t, Root(t.TempDir()).BootID())
}
