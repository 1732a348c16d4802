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
		return Address{}, fmt.Errorf("--vip %q is no IP address: "+
			"give one without a port or a prefix length, such as 10.0.0.100, fd00::100 or 10.0.0.100@eth0", text)
	case !ip.IsGlobalUnicast():
		return Address{}, fmt.Errorf("--vip %s is a loopback, link-local or group address: "+
			"choose a free one in the network of the nodes", ip)
	case named && (name == "" || len(name) > maxInterfaceName):
		return Address{}, fmt.Errorf("--vip %q needs the name of an interface after the @, "+
			"of 1 to %d bytes, such as eth0", text, maxInterfaceName)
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
				return 0, fmt.Errorf("it is already an address of %s on this machine: remove it there, or choose a free one",
					iface.name)
			case p.Contains(a.IP) && isReserved(p, a.IP):
				return 0, fmt.Errorf("it stands for the whole network %s: choose the address of a single machine", p.Masked())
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
		return 0, fmt.Errorf("this machine has no interface %s: name one of %s", a.Interface, strings.Join(names, ", "))
	case len(candidates) == 0:
		return 0, fmt.Errorf("it is in no network of this machine: add @INTERFACE, or choose an address in one of [%s]",
			strings.Join(networks, ", "))
	case len(candidates) > 1:
		return 0, fmt.Errorf("several interfaces are in its network: add @%s", strings.Join(candidates, " or @"))
	}
	i := slices.Index(names, candidates[0])
	if !interfaces[i].isEthernet {
		return 0, fmt.Errorf("%s has no ARP or neighbor discovery, so other machines would not find the address: "+
			"choose one in an Ethernet network", candidates[0])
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
