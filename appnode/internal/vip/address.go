// Package vip keeps an IP address on the machine of the default map's primary.
//
// The kernel gets the address with a short lifetime, which only an answered confirm round renews. So a
// node that hangs, is killed or is cut off loses the address by itself. The promises about data do
// not depend on this package: any node answers a request correctly, or not at all.
//
// decide.go decides, without a clock or a network. [Holder] carries that out on a [Machine].
package vip

import (
	"context"
	"fmt"
	"net"
	"net/netip"
	"strings"
	"time"
)

// Address is the value of -virtual-address.
type Address struct {
	IP        netip.Addr
	Interface string // empty: the one that is in the address's network
}

// maxInterface is the longest name of an interface on Linux, in bytes.
const maxInterface = 15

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

// Machine is the kernel's part of one virtual address. Its methods are called one at a time.
type Machine interface {
	// Listen opens the socket for connections to the address, which need not be here. The host of
	// hostPort is the address, or stands for all addresses.
	Listen(ctx context.Context, hostPort string) (net.Listener, error)
	// Prepare removes the address if an earlier process has left it. Its error says why the address
	// cannot be used here, and what to do.
	Prepare() error
	// Probe returns the hardware address of another machine that has the address, or "".
	Probe(ctx context.Context) (string, error)
	// Admit sets whether new connections to the address are accepted. If not, they are ignored and not
	// refused, so that the client's kernel tries again.
	Admit(on bool) error
	// Set adds the address, or begins its lifetime anew.
	Set(lifetime time.Duration) error
	// Announce tells the other machines of the network that the address is here. It follows a Set.
	Announce() error
	// Busy returns true if a connection to the address is being opened, is open, or has data to send.
	Busy() bool
	// Remove removes the address, if it is here.
	Remove() error
}
