package vip

import (
	"fmt"
	"net/netip"
	"slices"
	"strings"
)

// maxInterfaceName is the maximum length in bytes of a Linux interface name.
const maxInterfaceName = 15

// Address is the parsed value of the --vip flag.
type Address struct {
	IP        netip.Addr
	Interface string // if empty, use the interface whose subnet contains IP
}

// Parse parses "IP" or "IP@INTERFACE", accepting only global unicast addresses. Its errors mention the flag and are
// intended for operators.
func Parse(text string) (Address, error) {
	host, name, hasInterface := strings.Cut(text, "@")
	ip, err := netip.ParseAddr(host)
	switch {
	case err != nil || ip.Zone() != "":
		return Address{}, fmt.Errorf("--vip %q is not an IP address: "+
			"omit the port and prefix length, for example 10.0.0.100, fd00::100 or 10.0.0.100@eth0", text)
	case !ip.IsGlobalUnicast():
		return Address{}, fmt.Errorf("--vip %s is a loopback, link-local or multicast address: "+
			"choose an unused address in the nodes' subnet", ip)
	case hasInterface && (name == "" || len(name) > maxInterfaceName):
		return Address{}, fmt.Errorf("--vip %q requires an interface name "+
			"of 1 to %d bytes after the @, such as eth0", text, maxInterfaceName)
	}
	return Address{ip.Unmap(), name}, nil
}

// netInterface describes a local network interface.
type netInterface struct {
	name       string
	isEthernet bool           // supports ARP and neighbor discovery
	addresses  []netip.Prefix // excludes the VIP if a node added it
}

// chooseInterface returns the index of the interface for the VIP: the one specified, or else the only one whose subnet
// contains it. Errors include a remedy for the operator.
func (a Address) chooseInterface(interfaces []netInterface) (int, error) {
	var candidates []string
	var names, networks []string // machine-wide, for error messages
	for _, iface := range interfaces {
		for _, p := range iface.addresses {
			switch {
			case p.Addr() == a.IP:
				return 0, fmt.Errorf("address is already assigned to %s on this machine: remove it, or choose an unused one",
					iface.name)
			case p.Contains(a.IP) && isReserved(p, a.IP):
				return 0, fmt.Errorf("address is the network or broadcast address of %s: choose a host address", p.Masked())
			case a.Interface == "" && p.Contains(a.IP):
				candidates = append(candidates, iface.name)
			case iface.isEthernet && p.Addr().IsGlobalUnicast() && !slices.Contains(networks, p.Masked().String()):
				networks = append(networks, p.Masked().String())
			}
		}
		if iface.name == a.Interface {
			candidates = append(candidates, iface.name)
		}
		names = append(names, iface.name)
	}
	candidates = slices.Compact(candidates) // an interface can have several addresses in one subnet
	switch {
	case len(candidates) == 0 && a.Interface != "":
		return 0, fmt.Errorf("interface %s not found: specify one of %s", a.Interface, strings.Join(names, ", "))
	case len(candidates) == 0:
		return 0, fmt.Errorf("address is not in a local subnet: add @INTERFACE, or choose an address in one of [%s]",
			strings.Join(networks, ", "))
	case len(candidates) > 1:
		return 0, fmt.Errorf("several interfaces are in the address's subnet: add @%s", strings.Join(candidates, " or @"))
	}
	i := slices.Index(names, candidates[0])
	if !interfaces[i].isEthernet {
		return 0, fmt.Errorf("%s does not support ARP or neighbor discovery, so the address would be unreachable: "+
			"choose an address on an Ethernet network", candidates[0])
	}
	return i, nil
}

// isReserved reports whether ip is the network address or the IPv4 broadcast address of network.
func isReserved(network netip.Prefix, ip netip.Addr) bool {
	if ip.BitLen()-network.Bits() <= 1 {
		return false // a subnet of one or two addresses reserves none
	}
	isBroadcast := ip.Is4() && !network.Contains(ip.Next())
	return ip == network.Masked().Addr() || isBroadcast
}
