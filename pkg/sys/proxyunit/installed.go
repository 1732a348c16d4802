package proxyunit

import (
	"os"
	"path/filepath"
	"strings"

	"understudy.example/pkg/sys/systemd"
)

// The installer writes each proxy's addresses to a drop-in of its socket unit.
const (
	listenPrefix = "/etc/systemd/system/" + unitPrefix
	listenSuffix = ".socket.d/listen.conf"
)

// Proxy describes the units of an [Instance].
type Proxy struct {
	// Address is the first that its socket listens on, which is IP:PORT or a path. It is empty if the drop-in is unreadable.
	Address string
	// IsEnabled reports whether its socket or its service starts at boot. Either starts the other.
	IsEnabled bool
}

// Installed returns the proxies for which understudy proxy --install has chosen addresses.
func Installed(root systemd.Root) map[Instance]Proxy {
	proxies := map[Instance]Proxy{}
	files, _ := filepath.Glob(root.Path(listenPrefix + "*" + listenSuffix)) // The pattern is valid.

	for _, file := range files {
		i := Instance(strings.TrimSuffix(strings.TrimPrefix(file, root.Path(listenPrefix)), listenSuffix))
		proxies[i] = Proxy{
			Address:   firstListenStream(readDropIns(filepath.Dir(file))),
			IsEnabled: root.IsEnabled(i.Socket()) || root.IsEnabled(i.Service()),
		}
	}
	return proxies
}

// readDropIns concatenates the drop-ins in dir in the order in which systemd applies them, because one from systemctl edit
// can replace the installer's addresses. It skips those that are unreadable.
func readDropIns(dir string) string {
	var all strings.Builder
	files, _ := filepath.Glob(dir + "/*.conf")
	for _, file := range files {
		text, _ := os.ReadFile(file)
		all.WriteString(string(text) + "\n")
	}
	return all.String()
}

// firstListenStream returns the first address in a socket's drop-ins. An empty assignment discards the earlier ones.
func firstListenStream(text string) (first string) {
	for line := range strings.Lines(text) {
		address, ok := strings.CutPrefix(strings.TrimSpace(line), "ListenStream=")
		if ok && (first == "" || address == "") {
			first = address
		}
	}
	return first
}
