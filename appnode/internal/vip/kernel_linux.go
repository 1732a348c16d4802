package vip

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"slices"
	"syscall"
	"time"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"
)

const (
	// probes is how many questions look for another user of the address, and probeWait the wait for
	// the answer to each.
	probes    = 3
	probeWait = 200 * time.Millisecond
)

// kernel is the [Machine] of Linux.
type kernel struct {
	Address
	link   netlink.Link    // nil: it must be looked up
	socket syscall.RawConn // of the listener
}

// Kernel returns this machine.
func Kernel(a Address) (Machine, error) { return &kernel{Address: a}, nil }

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

// Listen implements [Machine]. It needs no rights.
func (k *kernel) Listen(ctx context.Context, hostPort string) (net.Listener, error) {
	config := net.ListenConfig{Control: func(_, _ string, socket syscall.RawConn) error {
		return control(socket, func(fd int) error { return unix.SetsockoptInt(fd, unix.SOL_IP, unix.IP_FREEBIND, 1) }) // also for IPv6
	}}
	config.SetMultipathTCP(false) // such a socket takes no filter
	ln, err := config.Listen(ctx, "tcp", hostPort)
	if err != nil {
		return nil, fmt.Errorf("listen for -virtual-address: %w", err)
	}
	if k.socket, err = ln.(*net.TCPListener).SyscallConn(); err != nil {
		return nil, errors.Join(err, ln.Close())
	}
	return ln, nil
}

func control(socket syscall.RawConn, do func(fd int) error) (err error) {
	failed := socket.Control(func(fd uintptr) { err = do(int(fd)) })
	return errors.Join(failed, err)
}

// Admit implements [Machine].
func (k *kernel) Admit(on bool) error {
	return explain("filter new connections", control(k.socket, func(fd int) error {
		if on {
			return unix.SetsockoptInt(fd, unix.SOL_SOCKET, unix.SO_DETACH_FILTER, 0)
		}
		filter := dropSYN(k.IP)
		return unix.SetsockoptSockFprog(fd, unix.SOL_SOCKET, unix.SO_ATTACH_FILTER, &unix.SockFprog{Len: uint16(len(filter)), Filter: &filter[0]})
	}))
}

// dropSYN returns a socket filter that drops the first packet of each connection to ip.
func dropSYN(ip netip.Addr) []unix.SockFilter {
	const (
		header   = 1<<32 - 0x100000 // SKF_NET_OFF: offsets from here on are in the IP header, others in that of TCP
		flags    = 13
		syn, ack = 0x02, 0x10
	)
	type field struct {
		size               uint16
		offset, mask, want uint32
	}
	version, destination := uint32(4), uint32(16)
	if ip.Is6() {
		version, destination = 6, 24
	}
	fields := []field{{unix.BPF_B, flags, syn | ack, syn}, {unix.BPF_B, header, 0xf0, version << 4}}
	for i := uint32(0); i < uint32(ip.BitLen()/8); i += 4 {
		fields = append(fields, field{unix.BPF_W, header + destination + i, 1<<32 - 1, binary.BigEndian.Uint32(ip.AsSlice()[i:])})
	}
	var filter []unix.SockFilter
	for _, f := range fields {
		filter = append(filter,
			unix.SockFilter{Code: unix.BPF_LD | f.size | unix.BPF_ABS, K: f.offset},
			unix.SockFilter{Code: unix.BPF_ALU | unix.BPF_AND | unix.BPF_K, K: f.mask},
			unix.SockFilter{Code: unix.BPF_JMP | unix.BPF_JEQ | unix.BPF_K, K: f.want, Jt: 1},
			unix.SockFilter{Code: unix.BPF_RET | unix.BPF_K, K: 1<<32 - 1}, // it differs: keep the packet
		)
	}
	return append(filter, unix.SockFilter{Code: unix.BPF_RET | unix.BPF_K})
}

// Announce implements [Machine].
func (k *kernel) Announce() error {
	link, err := netlink.LinkByIndex(k.link.Attrs().Index) // the hardware address of a bridge or a bond can change
	if err != nil {
		return explain("look up "+k.link.Attrs().Name, err)
	}
	k.link = link
	wire, err := k.openWire()
	if err != nil {
		return err
	}
	return errors.Join(k.send(wire, announcement(k.IP, k.link.Attrs().HardwareAddr)), wire.Close())
}

// Probe implements [Machine].
func (k *kernel) Probe(ctx context.Context) (string, error) {
	wire, err := k.openWire()
	if err != nil {
		return "", err
	}
	defer wire.Close()
	received := make([]byte, 128)
	for i := 0; i < probes && ctx.Err() == nil; i++ {
		if err := errors.Join(k.send(wire, probe(k.IP, k.link.Attrs().HardwareAddr)), wire.SetReadDeadline(time.Now().Add(probeWait))); err != nil {
			return "", err
		}
		for {
			n, err := wire.Read(received)
			if errors.Is(err, os.ErrDeadlineExceeded) {
				break
			} else if err != nil {
				return "", explain("read on "+k.link.Attrs().Name, err)
			}
			if user := userOf(k.IP, received[:n]); user != nil {
				return user.String(), nil
			}
		}
	}
	return "", ctx.Err()
}

// openWire opens a socket for packets of ARP or IPv6 on the interface.
func (k *kernel) openWire() (*os.File, error) {
	fd, err := unix.Socket(unix.AF_PACKET, unix.SOCK_DGRAM|unix.SOCK_CLOEXEC|unix.SOCK_NONBLOCK, 0)
	if err != nil {
		return nil, explain("open a packet socket", err)
	}
	wire := os.NewFile(uintptr(fd), "packet socket")
	if err := unix.Bind(fd, k.on(nil)); err != nil {
		return nil, errors.Join(explain("bind a packet socket", err), wire.Close())
	}
	return wire, nil
}

// on returns a hardware address on the interface, for sockets.
func (k *kernel) on(mac net.HardwareAddr) *unix.SockaddrLinklayer {
	kind := uint16(unix.ETH_P_ARP)
	if k.IP.Is6() {
		kind = unix.ETH_P_IPV6
	}
	a := &unix.SockaddrLinklayer{
		Protocol: binary.NativeEndian.Uint16(binary.BigEndian.AppendUint16(nil, kind)), Ifindex: k.link.Attrs().Index, Halen: uint8(len(mac)),
	}
	copy(a.Addr[:], mac)
	return a
}

func (k *kernel) send(wire *os.File, p packet) error {
	socket, err := wire.SyscallConn()
	if err == nil {
		err = control(socket, func(fd int) error { return unix.Sendto(fd, p.data, 0, k.on(p.to)) })
	}
	return explain("send on "+k.link.Attrs().Name, err)
}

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
