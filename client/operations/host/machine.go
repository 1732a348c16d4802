// Package host reads and changes the machine on which a command runs as root, for the packages setup and proxysetup.
//
// Start with [Machine], which tests replace. [Changes] writes files and starts units, and can roll that back. [EnvFile]
// edits a unit's settings, and [Proxy] queries and stops an installed proxy.
//
// Only root can write the commands' directories in /etc and /run, and all other files are opened with package safepath.
//
// The package may import pkg and client/internal.
package host

import (
	"context"
	"fmt"
	"net"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"

	"understudy.example/client/internal/safepath"
	"understudy.example/pkg/sys/disk"
	"understudy.example/pkg/sys/textfile"
)

// Machine abstracts the host being set up, so that tests can run without systemd or a real network. Dial must be safe
// for concurrent use.
type Machine interface {
	// Root returns the directory that contains etc, run, usr and var.
	Root() string
	IsRoot() bool
	Hostname() (string, error)
	// Run runs systemctl, journalctl, chgrp or understudy-monitor and returns its output.
	Run(ctx context.Context, program string, args ...string) (string, error)

	// Networks returns the machine's addresses that other machines may be able to reach, with their prefix lengths.
	Networks() ([]netip.Prefix, error)
	// Lifetimes returns the lifetime of each address that is known not to be static.
	Lifetimes() map[netip.Addr]Lifetime
	// SourceAddr returns the source address for the route to host:port. It sends no packets.
	SourceAddr(ctx context.Context, address string) (netip.Addr, error)
	Listen(ctx context.Context, address string) (net.Listener, error)
	Dial(ctx context.Context, network, address string) (net.Conn, error)
}

// Lifetime ranks how stable a machine's address is. Lower values are more stable.
type Lifetime uint8

// Address lifetimes, from most to least stable.
const (
	Static    Lifetime = iota
	Leased             // assigned by DHCP or IPv6 autoconfiguration
	Temporary          // an IPv6 privacy address, or a deprecated one
)

// Local is the [Machine] that this process runs on.
type Local struct{}

// Root implements [Machine].
func (Local) Root() string { return "/" }

// IsRoot implements [Machine].
func (Local) IsRoot() bool { return os.Geteuid() == 0 }

// Hostname implements [Machine].
func (Local) Hostname() (string, error) { return os.Hostname() }

// Run implements [Machine].
func (Local) Run(ctx context.Context, program string, args ...string) (string, error) {
	out, err := exec.CommandContext(ctx, program, args...).CombinedOutput()
	text := strings.TrimSpace(string(out))
	if err != nil {
		return text, fmt.Errorf("%s %s: %w: %s", program, strings.Join(args, " "), err, text)
	}
	return text, nil
}

// Networks implements [Machine].
func (Local) Networks() ([]netip.Prefix, error) {
	interfaces, err := net.Interfaces()
	if err != nil {
		return nil, fmt.Errorf("list the network interfaces: %w", err)
	}
	var all []netip.Prefix
	for _, iface := range interfaces {
		addresses, err := iface.Addrs()
		if err != nil {
			return nil, fmt.Errorf("list the addresses of %s: %w", iface.Name, err)
		}
		for _, a := range addresses {
			p, err := netip.ParsePrefix(a.String())
			if err == nil && iface.Flags&net.FlagUp != 0 && p.Addr().IsGlobalUnicast() {
				all = append(all, p)
			}
		}
	}
	return all, nil
}

// SourceAddr implements [Machine]. Connecting a UDP socket only makes the kernel choose a route.
func (l Local) SourceAddr(ctx context.Context, address string) (netip.Addr, error) {
	conn, err := l.Dial(ctx, "udp", address)
	if err != nil {
		return netip.Addr{}, err
	}
	defer conn.Close()
	source, err := netip.ParseAddrPort(conn.LocalAddr().String())
	return source.Addr(), err
}

// Listen implements [Machine].
func (Local) Listen(ctx context.Context, address string) (net.Listener, error) {
	return new(net.ListenConfig).Listen(ctx, "tcp", address)
}

// Dial implements [Machine].
func (Local) Dial(ctx context.Context, network, address string) (net.Conn, error) {
	return new(net.Dialer).DialContext(ctx, network, address)
}

// HasSystemd reports whether the machine was booted with systemd, using the same check as sd_booted(3).
func HasSystemd(m Machine) bool { return Exists(m.Root(), "/run/systemd/system") }

// HasUnit reports whether a unit is installed, either by the package or manually from the release archive.
func HasUnit(m Machine, unit string) bool {
	return slices.ContainsFunc([]string{"/usr/lib", "/lib", "/usr/local/lib", "/etc"}, func(dir string) bool {
		return Exists(m.Root(), dir+"/systemd/system/"+unit)
	})
}

func isActive(ctx context.Context, m Machine, unit string) bool {
	if !HasSystemd(m) {
		return false
	}
	_, err := m.Run(ctx, "systemctl", "is-active", unit)
	return err == nil
}

// Exists reports whether a file exists under root, without following a link.
func Exists(root, name string) bool {
	_, err := os.Lstat(filepath.Join(root, name))
	return err == nil
}

// ReadOptional returns a file's text, or "" if it does not exist.
func ReadOptional(root, name string) (string, error) {
	data, err := safepath.ReadFile(filepath.Join(root, name))
	text, _ := textfile.Decode(data) // The parsers reject an invalid byte, unless it is in a comment.
	return string(text), disk.IgnoreMissing(err)
}
