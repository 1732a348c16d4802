package vip

import (
	"fmt"
	"net/netip"
	"slices"
	"strings"
)

// maxInterface is the longest name of an interface on Linux, in bytes.
const maxInterface = 15

// Address is the value of -virtual-address.
type Address struct {
	IP        netip.Addr
	Interface string // empty: the one that is in the address's network
}

// Parse reads "IP" or "IP@INTERFACE".
func Parse(text string) (Address, error) {
	host, name, named := strings.Cut(text, "@")
	ip, err := netip.ParseAddr(host)
	switch {
	case err != nil || ip.Zone() != "":
		return Address{}, fmt.Errorf("-virtual-address %q is no IP address: give one without a port or a prefix length, such as 10.0.0.100, fd00::100 or 10.0.0.100@eth0", text)
	case !ip.IsGlobalUnicast():
		return Address{}, fmt.Errorf("-virtual-address %s is a loopback, link-local or group address: choose a free one in the network of the nodes", ip)
	case named && (name == "" || len(name) > maxInterface):
		return Address{}, fmt.Errorf("-virtual-address %q needs the name of an interface after the @, of 1 to %d bytes, such as eth0", text, maxInterface)
	}
	return Address{ip.Unmap(), name}, nil
}

// card is a network interface of the machine.
type card struct {
	name      string
	ethernet  bool           // it has ARP and neighbor discovery
	addresses []netip.Prefix // without a virtual address that a node has set
}

// choose returns the index of the interface for the address, or why there is none.
func (a Address) choose(cards []card) (int, error) {
	var fit, names, networks []string
	for _, c := range cards {
		for _, p := range c.addresses {
			switch {
			case p.Addr() == a.IP:
				return 0, fmt.Errorf("it is already an address of %s on this machine: remove it there, or choose a free one", c.name)
			case p.Contains(a.IP) && isReserved(p, a.IP):
				return 0, fmt.Errorf("it stands for the whole network %s: choose the address of a single machine", p.Masked())
			case a.Interface == "" && p.Contains(a.IP):
				fit = append(fit, c.name)
			case c.ethernet && p.Addr().IsGlobalUnicast() && !slices.Contains(networks, p.Masked().String()):
				networks = append(networks, p.Masked().String())
			}
		}
		if c.name == a.Interface {
			fit = append(fit, c.name)
		}
		names = append(names, c.name)
	}
	switch fit = slices.Compact(fit); {
	case len(fit) == 0 && a.Interface != "":
		return 0, fmt.Errorf("this machine has no interface %s: name one of %s", a.Interface, strings.Join(names, ", "))
	case len(fit) == 0:
		return 0, fmt.Errorf("it is in no network of this machine: add @INTERFACE, or choose an address in one of [%s]", strings.Join(networks, ", "))
	case len(fit) > 1:
		return 0, fmt.Errorf("several interfaces are in its network: add @%s", strings.Join(fit, " or @"))
	}
	i := slices.Index(names, fit[0])
	if !cards[i].ethernet {
		return 0, fmt.Errorf("%s has no ARP or neighbor discovery, so other machines would not find the address: choose one in an Ethernet network", fit[0])
	}
	return i, nil
}

// isReserved returns true for the first address of a network, and for the last one with IPv4.
// Networks of two addresses have no such ones.
func isReserved(network netip.Prefix, ip netip.Addr) bool {
	return ip.BitLen()-network.Bits() > 1 && (ip == network.Masked().Addr() || ip.Is4() && !network.Contains(ip.Next()))
}
