package systemd

import (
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

func TestBootID_HasFormatOfSystemd(t *testing.T) {
	require.Equal(t, "12ab34cd", rootWith(t, "/proc/sys/kernel/random/boot_id", "12ab-34cd\n").BootID())
	require.Empty(t, Root(t.TempDir()).BootID())
}
