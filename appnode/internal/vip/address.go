package vip

import (
	"fmt"
	"net/netip"
	"slices"
	"strings"
)

// maxInterfaceName is the length of the longest name of an interface on Linux, in bytes.
const maxInterfaceName = 15

// Address is the value of the flag --vip.
type Address struct {
	IP        netip.Addr
	Interface string // if empty, the interface that is in the network of IP is used
}

// Parse reads "IP" or "IP@INTERFACE". It accepts only addresses that a single machine can have in a network. Its
// errors name the flag, and are meant for the operator.
func Parse(text string) (Address, error) {
	host, name, named := strings.Cut(text, "@")
	ip, err := netip.ParseAddr(host)
	switch {
	case err != nil || ip.Zone() != "":
		return Address{}, fmt.Errorf("--vip %q is not an IP address: "+
			"omit the port and prefix length, for example 10.0.0.100, fd00::100 or 10.0.0.100@eth0", text)
	case !ip.IsGlobalUnicast():
		return Address{}, fmt.Errorf("--vip %s is a loopback, link-local or multicast address: "+
			"choose an unused address in the nodes' subnet", ip)
	case named && (name == "" || len(name) > maxInterfaceName):
		return Address{}, fmt.Errorf("--vip %q requires an interface name "+
			"of 1 to %d bytes after the @, such as eth0", text, maxInterfaceName)
	}
	return Address{ip.Unmap(), name}, nil
}

// netInterface is a network interface of the machine.
type netInterface struct {
	name       string
	isEthernet bool           // it has ARP and neighbor discovery
	addresses  []netip.Prefix // without the virtual address, if a node has set that
}

// chooseInterface returns the index of the interface that the address belongs on. That is the named one, or else the
// only one in the address's network. The error tells the operator what to change.
func (a Address) chooseInterface(interfaces []netInterface) (int, error) {
	var candidates []string
	var names, networks []string // of the whole machine, for the errors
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
	candidates = slices.Compact(candidates) // an interface can have several addresses in one network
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

// isReserved reports whether ip is the first address of its network, or the broadcast address of IPv4.
func isReserved(network netip.Prefix, ip netip.Addr) bool {
	if ip.BitLen()-network.Bits() <= 1 {
		return false // a network of one or two addresses reserves none
	}
	isBroadcast := ip.Is4() && !network.Contains(ip.Next())
	return ip == network.Masked().Addr() || isBroadcast
}
