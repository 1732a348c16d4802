package setup

import (
	"net"
	"net/netip"
	"slices"
)

// Lifetime ranks how long an address of a machine is likely to last. Lower is longer.
type Lifetime uint8

// These are the lifetimes of addresses.
const (
	Static    Lifetime = iota
	Leased             // assigned by DHCP or IPv6 autoconfiguration
	Temporary          // an IPv6 privacy address, or a deprecated one
)

// preferStable returns the longest-lived address in the subnet of ip, other than the virtual IP. Other subnets are not
// considered, because their static addresses are often those of container bridges.
func preferStable(ip netip.Addr, networks []netip.Prefix, lifetimes map[netip.Addr]Lifetime, vip string) netip.Addr {
	best := ip
	for _, n := range networks {
		if n.Contains(ip) && n.Addr() != virtualIP(vip) && lifetimes[n.Addr()] < lifetimes[best] {
			best = n.Addr()
		}
	}
	return best
}

// warnIfUnstable prints a warning if the machine may lose the address listen.
func (s *session) warnIfUnstable(listen string) {
	if ip, _ := netip.ParseAddr(hostOf(listen)); s.machine.Lifetimes()[ip] != Static {
		s.printf("warning: %s was assigned dynamically and may not last. Reserve it on the DHCP server, "+
			"or rerun the command with --listen and a static address", ip)
	}
}

// isGone reports whether listen has an IP address that the machine no longer has.
func isGone(listen string, networks []netip.Prefix) bool {
	ip, _ := netip.ParseAddr(hostOf(listen))
	return ip.IsGlobalUnicast() && !slices.ContainsFunc(networks, func(n netip.Prefix) bool { return n.Addr() == ip })
}

// chooseAdvertise returns the value of [keyAdvertise] for a daemon that listens on listen. option is HOST or HOST:PORT,
// or empty to keep the current value. Advertising the listen address clears the setting.
func chooseAdvertise(option string, current settings, listen string) string {
	if option == "" {
		return current.get(keyAdvertise)
	}
	if address := withDefaultPort(option, portOf(listen)); address != listen {
		return address
	}
	return ""
}

// withDefaultPort returns HOST or HOST:PORT as host:port.
func withDefaultPort(address, port string) string {
	if _, _, err := net.SplitHostPort(address); err == nil {
		return address
	}
	return net.JoinHostPort(address, port)
}
