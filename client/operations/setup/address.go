package setup

import (
	"net"
	"net/netip"
	"slices"

	"understudy.example/client/operations/host"
	"understudy.example/pkg/transport/addrlist"
)

// preferStable returns the most stable address in ip's subnet. Other subnets are ignored, because their static
// addresses often belong to container bridges.
func preferStable(ip netip.Addr, networks []netip.Prefix, lifetimes map[netip.Addr]host.Lifetime) netip.Addr {
	best := ip
	for _, n := range networks {
		if n.Contains(ip) && lifetimes[n.Addr()] < lifetimes[best] {
			best = n.Addr()
		}
	}
	return best
}

// warnIfUnstable prints a warning if the listen address is dynamically assigned.
func (s *session) warnIfUnstable(listen string) {
	if ip, _ := netip.ParseAddr(addrlist.Host(listen)); s.machine.Lifetimes()[ip] != host.Static {
		s.Printf("warning: %s was assigned dynamically and may not last. Reserve it on the DHCP server, "+
			"or rerun the command with --listen and a static address", ip)
	}
}

// isUnassigned reports whether listen's IP address is no longer assigned to the machine.
func isUnassigned(listen string, networks []netip.Prefix) bool {
	ip, _ := netip.ParseAddr(addrlist.Host(listen))
	return ip.IsGlobalUnicast() && !slices.ContainsFunc(networks, func(n netip.Prefix) bool { return n.Addr() == ip })
}

// chooseAdvertise returns the [keyAdvertise] value for a daemon that listens on listen. option is HOST, HOST:PORT, or
// empty to keep the current value. Advertising the listen address clears the setting.
func chooseAdvertise(option string, current settings, listen string) string {
	if option == "" {
		return current.get(keyAdvertise)
	}
	if address := withDefaultPort(option, addrlist.Port(listen)); address != listen {
		return address
	}
	return ""
}

// withDefaultPort appends port to address unless it already has one.
func withDefaultPort(address, port string) string {
	if _, _, err := net.SplitHostPort(address); err == nil {
		return address
	}
	return net.JoinHostPort(address, port)
}
