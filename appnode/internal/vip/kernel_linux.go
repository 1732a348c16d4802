package vip

import (
	"errors"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"syscall"
	"time"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"
)

// kernel is the [Machine] of Linux.
type kernel struct {
	Address
	link   netlink.Link    // nil: it must be looked up
	socket syscall.RawConn // of the listener
}

// Kernel returns this machine.
func Kernel(a Address) (Machine, error) { return &kernel{Address: a}, nil }

// explain says what was being done, and what to do if rights are missing. A unit of systemd without
// them does not allow the kinds of sockets either.
func explain(doing string, err error) error {
	switch {
	case err == nil:
		return nil
	case errors.Is(err, unix.EPERM), errors.Is(err, unix.EAFNOSUPPORT):
		return fmt.Errorf("no right to %s: the node needs CAP_NET_ADMIN and CAP_NET_RAW. For systemd, add the drop-in /usr/share/understudy/virtual-address.conf", doing)
	}
	return fmt.Errorf("%s: %w", doing, err)
}

// Prepare implements [Machine]. It uses both rights, so a standby knows before it has to take over.
func (k *kernel) Prepare() error {
	if err := k.findLink(); err != nil {
		return err
	}
	if err := k.Remove(); err != nil {
		return err
	}
	wire, err := k.openWire()
	if err != nil {
		return err
	}
	return wire.Close()
}

// findLink looks up the interface of the address.
func (k *kernel) findLink() error {
	k.link = nil
	links, err := netlink.LinkList()
	if err != nil {
		return explain("list the interfaces", err)
	}
	addresses, err := netlink.AddrList(nil, netlink.FAMILY_ALL)
	if err != nil {
		return explain("list the addresses", err)
	}
	cards := make([]card, len(links))
	for i, l := range links {
		cards[i] = card{name: l.Attrs().Name, ethernet: l.Attrs().EncapType == "ether" && l.Attrs().RawFlags&unix.IFF_NOARP == 0}
		for _, a := range addresses {
			if a.LinkIndex == l.Attrs().Index && !k.isOurs(a) {
				cards[i].addresses = append(cards[i].addresses, prefixOf(a))
			}
		}
	}
	i, err := k.choose(cards)
	if err == nil {
		k.link = links[i]
	}
	return err
}

func prefixOf(a netlink.Addr) netip.Prefix {
	ip, _ := netip.AddrFromSlice(a.IP)
	bits, _ := a.Mask.Size()
	return netip.PrefixFrom(ip.Unmap(), bits)
}

// isOurs returns true for the virtual address as a node sets it.
func (k *kernel) isOurs(a netlink.Addr) bool {
	return prefixOf(a) == netip.PrefixFrom(k.IP, k.IP.BitLen()) && a.ValidLft >= 0 && a.ValidLft <= int(lifetime.Seconds())
}

// isForeign returns true if something else has set the address on the interface. A change would
// shorten its lifetime or remove it.
func (k *kernel) isForeign() bool {
	addresses, _ := netlink.AddrList(k.link, netlink.FAMILY_ALL) // a list that was interrupted must not stop a renewal
	return slices.ContainsFunc(addresses, func(a netlink.Addr) bool { return prefixOf(a).Addr() == k.IP && !k.isOurs(a) })
}

// entry returns the address without a network, so that it changes no route.
func (k *kernel) entry() *netlink.Addr {
	return &netlink.Addr{IPNet: &net.IPNet{IP: k.IP.AsSlice(), Mask: net.CIDRMask(k.IP.BitLen(), k.IP.BitLen())}}
}

// Set implements [Machine].
func (k *kernel) Set(lifetime time.Duration) error {
	if k.link == nil || k.isForeign() {
		if err := k.findLink(); err != nil { // it also refuses a foreign address
			return err
		}
	}
	a := k.entry()
	a.ValidLft = int(lifetime.Seconds())
	if k.IP.Is4() {
		a.PreferedLft = a.ValidLft
	} else {
		// Duplicate detection would take a second, and fail while a frozen holder has the address. It is
		// not preferred, or this machine's own connections would come from it, and break when it moves.
		a.Flags = unix.IFA_F_NODAD | unix.IFA_F_NOPREFIXROUTE
	}
	err := netlink.AddrReplace(k.link, a)
	if err != nil {
		k.link = nil // it may have been made anew
	}
	return explain("set the address", err)
}

// Remove implements [Machine].
func (k *kernel) Remove() error {
	if k.link == nil || k.isForeign() {
		return nil // the node's own expires, if it is there
	}
	err := netlink.AddrDel(k.link, k.entry())
	if errors.Is(err, unix.EADDRNOTAVAIL) || errors.Is(err, unix.ENODEV) {
		return nil
	}
	return explain("change addresses", err)
}

// Busy implements [Machine]. A kernel that cannot list its sockets has none.
func (k *kernel) Busy() bool {
	var local unix.Sockaddr
	_ = k.socket.Control(func(fd uintptr) { local, _ = unix.Getsockname(int(fd)) }) // nil once it is closed
	family, port := uint8(unix.AF_INET), 0
	switch a := local.(type) {
	case *unix.SockaddrInet4:
		port = a.Port
	case *unix.SockaddrInet6:
		family, port = unix.AF_INET6, a.Port
	}
	sockets, _ := netlink.SocketDiagTCP(family)
	done := []uint8{netlink.TCP_LISTEN, netlink.TCP_FIN_WAIT2, netlink.TCP_TIME_WAIT, netlink.TCP_CLOSE}
	return slices.ContainsFunc(sockets, func(s *netlink.Socket) bool {
		return int(s.ID.SourcePort) == port && s.ID.Source.Equal(k.IP.AsSlice()) && !slices.Contains(done, s.State)
	})
}
