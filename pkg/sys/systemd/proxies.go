package systemd

import (
	"fmt"
	"hash/crc32"
	"os"
	"path/filepath"
	"regexp"
	"strings"
)

// The installer writes each proxy's addresses to a drop-in of its socket unit.
const (
	proxyUnitPrefix = "understudy-proxy@"
	listenPrefix    = "/etc/systemd/system/" + proxyUnitPrefix
	listenSuffix    = ".socket.d/listen.conf"
)

var invalidInAccount = regexp.MustCompile(`[^\w-]`)

// ProxyInstance returns the name of the units' instance for an application or a user. That is name itself, or a substitute
// if systemd would reject the account understudy_NAME.
func ProxyInstance(name string) string {
	const maxLength = 31 - len("understudy_")

	valid := invalidInAccount.ReplaceAllString(name, "-")
	if valid == name && len(name) <= maxLength {
		return name
	}
	return fmt.Sprintf("%.11s-%08x", valid, crc32.ChecksumIEEE([]byte(name)))
}

// Proxy is an instance of the proxy's units.
type Proxy struct {
	// Address is the first that its socket listens on, which is IP:PORT or a path. It is empty if the drop-in is unreadable.
	Address string
	// IsEnabled reports whether its socket or its service starts at boot. Either starts the other.
	IsEnabled bool
}

// Proxies returns the proxies for which understudy proxy --install has chosen addresses, by instance.
func (r Root) Proxies() map[string]Proxy {
	proxies := map[string]Proxy{}
	files, _ := filepath.Glob(r.Path(listenPrefix + "*" + listenSuffix)) // The pattern is valid.

	for _, file := range files {
		name := strings.TrimSuffix(strings.TrimPrefix(file, r.Path(listenPrefix)), listenSuffix)
		proxies[name] = Proxy{
			Address:   firstListenStream(readDropIns(filepath.Dir(file))),
			IsEnabled: r.IsEnabled(proxyUnitPrefix+name+".socket") || r.IsEnabled(proxyUnitPrefix+name+".service"),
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

// BootID returns the ID of the machine's current boot as systemd formats it, or "" if it is unknown. A service's sandbox
// may show another ID, so the units pass theirs in a variable instead.
func (r Root) BootID() string {
	id, _ := os.ReadFile(r.Path("/proc/sys/kernel/random/boot_id"))
	return strings.ReplaceAll(strings.TrimSpace(string(id)), "-", "")
}
