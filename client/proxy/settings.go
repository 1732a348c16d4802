package proxy

import (
	"fmt"
	"net"
	"net/netip"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	"github.com/rs/zerolog"
)

// DefaultAddress is where the proxy listens unless it is given an address or a socket. It then also listens on ::1.
const DefaultAddress = "127.0.0.1:" + defaultPort

const defaultPort = "7379"

// Settings determines who may connect to the proxy. Most fields are flags of understudy proxy.
type Settings struct {
	Listen       []string // IP:PORT, or the path of a Unix socket, which must contain a slash
	HealthListen string   // IP:PORT, or empty
	ExposeAs     string   // the HOST:PORT by which other hosts reach the proxy, or empty
	LoginFile    string   // empty for an unencrypted cluster
	PasswordFile string   // empty for the default
	NoPassword   bool
	StateDir     string // if not empty, holds the default password file in place of the login file's directory

	// Unprotected admits other hosts without a password and under any name, for understudy dev.
	Unprotected bool

	InitialPassword string // stored if the password file is missing; empty means a random one

	Log zerolog.Logger // receives warnings about the password file
}

// SettingsError is an error that requires different [Settings].
type SettingsError string

// Error implements error.
func (e SettingsError) Error() string { return string(e) }

func settingsErrorf(format string, args ...any) error {
	return SettingsError(fmt.Sprintf(format, args...))
}

// Check reports why [Listen] would reject the settings if it inherited sockets at the given addresses. It opens nothing,
// so a running proxy may still hold them.
func (s Settings) Check(inherited []string) error {
	s.Listen = slices.Concat(s.Listen, inherited)
	addresses, health, err := s.parseAddresses(false)
	if err != nil {
		return err
	}
	if _, err := s.checkAccess(addresses); err != nil {
		return err
	}

	// Listen leaves this check to the kernel.
	if health != nil {
		addresses = append(addresses, health)
	}
	for i, a := range addresses {
		for _, b := range addresses[:i] {
			if covers(a, b) || covers(b, a) {
				return settingsErrorf("%s and %s overlap: give each --listen and --health-listen its own port", b, a)
			}
		}
	}
	return nil
}

// covers reports whether listening on the TCP address a also takes b. By default, [::] includes IPv4.
func covers(a, b net.Addr) bool {
	x, _ := a.(*net.TCPAddr)
	y, _ := b.(*net.TCPAddr)
	if x == nil || y == nil || x.Port == 0 || x.Port != y.Port {
		return false
	}

	return x.IP == nil || x.IP.Equal(y.IP) || x.IP.Equal(net.IPv6zero) || x.IP.Equal(net.IPv4zero) && y.IP.To4() != nil
}

// listenFlags returns the values of --listen, or their default.
func (s Settings) listenFlags(hasInherited bool) []string {
	if len(s.Listen) == 0 && !hasInherited {
		return []string{"localhost:" + defaultPort}
	}
	return s.Listen
}

// ipv6Aliases returns [::1]:PORT for each localhost:PORT in texts, because callers may resolve that name to either address.
// It omits those that texts already contains, and port 0, for which the kernel would choose two different ports.
func ipv6Aliases(texts []string) (aliases []net.Addr) {
	for _, text := range texts {
		port, isLocalhost := strings.CutPrefix(text, "localhost:")
		alias, ok := parseTCP("[::1]:" + port)
		if isLocalhost && ok && port != "0" && !slices.Contains(texts, alias.String()) {
			aliases = append(aliases, alias)
		}
	}
	return aliases
}

// parseAddresses returns the addresses to listen on. health is nil if there is none.
func (s Settings) parseAddresses(hasInherited bool) (clients []net.Addr, health net.Addr, err error) {
	for _, text := range s.listenFlags(hasInherited) {
		address, ok := parseTCP(text)
		if !ok {
			address, ok = parseUnix(text)
		}
		if !ok {
			return nil, nil, settingsErrorf(
				"invalid --listen %q: use IP:PORT, such as %s, or a socket's path, such as ./proxy.sock", text, DefaultAddress)
		}
		clients = append(clients, address)
	}

	if s.HealthListen != "" {
		var ok bool
		health, ok = parseTCP(s.HealthListen)
		if !ok {
			return nil, nil, settingsErrorf("invalid --health-listen %q: use IP:PORT, such as 0.0.0.0:7380", s.HealthListen)
		}
	}
	return clients, health, nil
}

// parseTCP parses IP:PORT, :PORT or localhost:PORT. Other names are rejected, because whether they are loopback
// addresses could change.
func parseTCP(text string) (_ net.Addr, ok bool) {
	host, portText, err := net.SplitHostPort(text)
	port, portErr := strconv.ParseUint(portText, 10, 16)
	if err != nil || portErr != nil {
		return nil, false
	}

	switch host {
	case "":
		return &net.TCPAddr{Port: int(port)}, true
	case "localhost":
		host = "127.0.0.1"
	}
	ip, err := netip.ParseAddr(host)
	if err != nil {
		return nil, false
	}
	return net.TCPAddrFromAddrPort(netip.AddrPortFrom(ip, uint16(port))), true
}

// parseUnix parses a socket's path, optionally in the form that etcd clients use.
func parseUnix(text string) (_ net.Addr, ok bool) {
	text = strings.TrimPrefix(text, "unix://")
	path, err := filepath.Abs(text)
	if err != nil || !strings.Contains(text, "/") || strings.Contains(text, "://") {
		return nil, false
	}
	return &net.UnixAddr{Name: path, Net: "unix"}, true
}

func isTCP(address net.Addr) bool { return address.Network() == "tcp" }
