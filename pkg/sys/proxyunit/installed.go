package proxyunit

import (
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"understudy.example/pkg/sys/systemd"
)

// The installer writes each proxy's addresses to the drop-in listen.conf of its socket unit.
const (
	dropInPrefix = "/etc/systemd/system/" + unitPrefix
	dropInSuffix = ".socket.d"
)

// Proxy describes the units of an [Instance].
type Proxy struct {
	// Address is the first that its socket listens on, which is IP:PORT or a path. It is empty if that is unknown, because
	// the caller may not read one of the socket's drop-ins.
	Address string
	// IsEnabled reports whether its socket or its service starts at boot. Either starts the other.
	IsEnabled bool

	HasRelay    bool // it has a socket for a Compose project's relay
	IsRelayOpen bool // that socket is known to need no password
}

// Installed returns the proxies for which understudy proxy --install has chosen addresses.
func Installed(root systemd.Root) map[Instance]Proxy {
	proxies := map[Instance]Proxy{}
	dirs, _ := filepath.Glob(root.Path(dropInPrefix + "*" + dropInSuffix)) // The pattern is valid.

	for _, dir := range dirs {
		i := Instance(strings.TrimSuffix(strings.TrimPrefix(dir, root.Path(dropInPrefix)), dropInSuffix))
		if _, err := os.Lstat(dir + "/listen.conf"); i != "" && (err == nil || errors.Is(err, fs.ErrPermission)) {
			proxies[i] = i.describe(root)
		}
	}
	return proxies
}

func (i Instance) describe(root systemd.Root) Proxy {
	proxy := Proxy{IsEnabled: root.IsEnabled(i.Socket()) || root.IsEnabled(i.Service())}
	addresses, _ := root.DropInList(i.Socket(), "ListenStream")
	if len(addresses) > 0 {
		proxy.Address = addresses[0]
	}

	if slices.Contains(addresses, i.RelaySocket()) {
		info, err := os.Stat(root.Path(i.ConfigFile(RelayPasswordName))) // Its size is no secret.
		proxy.HasRelay = true
		proxy.IsRelayOpen = err == nil && info.Size() == 0
	}
	return proxy
}
