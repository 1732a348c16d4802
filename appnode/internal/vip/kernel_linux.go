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
	// probeCount is how many packets ask whether another machine has the address.
	probeCount = 3
	// probeTimeout is the wait for an answer to each of them.
	probeTimeout = 200 * time.Millisecond
)

// kernel is the [Machine] of Linux. It uses netlink for the address, a filter on the listener's socket to ignore new
// connections, and a packet socket for announcements and probes.
//
// It never changes an address that an operator or another program has set. The address of a node is recognized by
// its form ([kernel.isSetByNode]), so that works across restarts without any stored state.
type kernel struct {
	Address
	link   netlink.Link    // the interface of the address; nil if it must be looked up
	socket syscall.RawConn // the socket of the listener
}

// Kernel returns the [Machine] that manages an address on this machine. It changes nothing yet.
func Kernel(a Address) (Machine, error) { return &kernel{Address: a}, nil }

// Prepare implements [Machine]. It tries operations that need CAP_NET_ADMIN and CAP_NET_RAW, so that a standby
// reports missing rights before it has to take over.
func (k *kernel) Prepare() error {
	if err := k.findLink(); err != nil {
		return err
	}
	if err := k.Remove(); err != nil {
		return err
	}
	file, err := k.openPacketSocket()
	if err != nil {
		return err
	}
	return file.Close()
}

// Check implements [Machine]. It does not repeat the checks of Prepare, because a process keeps its rights.
func (k *kernel) Check() error {
	link, err := k.lookupLink()
	if errors.Is(err, netlink.ErrDumpInterrupted) { // Some address of the machine has changed meanwhile.
		link, err = k.lookupLink()
	}
	if err != nil {
		return err // k.link stays, so that Remove still finds the address.
	}
	k.link = link
	switch name, flags := link.Attrs().Name, link.Attrs().RawFlags; {
	case flags&unix.IFF_UP == 0:
		return fmt.Errorf("%s is down: bring it up", name)
	case flags&unix.IFF_LOWER_UP == 0:
		return fmt.Errorf("%s has no carrier: check its cable and the switch", name)
	case k.IP.Is6() && isIPv6Disabled(name):
		return fmt.Errorf("IPv6 is disabled on %s: set its sysctl disable_ipv6 to 0", name)
	}
	return nil
}

// isIPv6Disabled reports whether the kernel is known to refuse IPv6 addresses on an interface.
func isIPv6Disabled(name string) bool {
	value, err := os.ReadFile("/proc/sys/net/ipv6/conf/" + name + "/disable_ipv6")
	return err == nil && string(value) != "0\n"
}

// findLink stores the interface of the address. After an error, k.link is nil.
func (k *kernel) findLink() (err error) {
	k.link, err = k.lookupLink()
	return err
}

// lookupLink returns the interface of the address.
func (k *kernel) lookupLink() (netlink.Link, error) {
	links, err := netlink.LinkList()
	if err != nil {
		return nil, wrapError("list interfaces", err)
	}
	addresses, err := netlink.AddrList(nil, netlink.FAMILY_ALL)
	if err != nil {
		return nil, wrapError("list addresses", err)
	}
	interfaces := make([]netInterface, len(links))
	for i, l := range links {
		interfaces[i] = netInterface{
			name:       l.Attrs().Name,
			isEthernet: l.Attrs().EncapType == "ether" && l.Attrs().RawFlags&unix.IFF_NOARP == 0,
		}
		for _, a := range addresses {
			if a.LinkIndex == l.Attrs().Index && !k.isSetByNode(a) {
				interfaces[i].addresses = append(interfaces[i].addresses, prefixOf(a))
			}
		}
	}
	i, err := k.chooseInterface(interfaces)
	if err != nil {
		return nil, err
	}
	return links[i], nil
}

func prefixOf(a netlink.Addr) netip.Prefix {
	ip, _ := netip.AddrFromSlice(a.IP)
	bits, _ := a.Mask.Size()
	return netip.PrefixFrom(ip.Unmap(), bits)
}

// isSetByNode reports whether a is the virtual address in the form in which a node sets it: without a network, and
// with a short lifetime.
func (k *kernel) isSetByNode(a netlink.Addr) bool {
	return prefixOf(a) == netip.PrefixFrom(k.IP, k.IP.BitLen()) && a.ValidLft >= 0 && a.ValidLft <= int(lifetime.Seconds())
}

// isForeign reports whether something other than a node has set the address on the interface. Set would then shorten
// its lifetime, and Remove would remove it.
func (k *kernel) isForeign() bool {
	// The error is ignored, because an interrupted listing must not prevent a renewal.
	addresses, _ := netlink.AddrList(k.link, netlink.FAMILY_ALL)
	return slices.ContainsFunc(addresses, func(a netlink.Addr) bool { return prefixOf(a).Addr() == k.IP && !k.isSetByNode(a) })
}

// netlinkAddr returns the address without a network, so that adding it changes no route.
func (k *kernel) netlinkAddr() *netlink.Addr {
	return &netlink.Addr{IPNet: &net.IPNet{IP: k.IP.AsSlice(), Mask: net.CIDRMask(k.IP.BitLen(), k.IP.BitLen())}}
}

// Set implements [Machine]. The lifetime is rounded down to whole seconds.
func (k *kernel) Set(lifetime time.Duration) error {
	if k.link == nil || k.isForeign() {
		if err := k.findLink(); err != nil { // fails for a foreign address
			return err
		}
	}
	a := k.netlinkAddr()
	a.ValidLft = int(lifetime.Seconds())
	if k.IP.Is4() {
		a.PreferedLft = a.ValidLft
	} else {
		// Duplicate detection is off: it would take a second, and fail while a frozen holder has the address. The
		// preferred lifetime stays 0. Otherwise this machine's own connections would come from the address, and
		// break when it moves.
		a.Flags = unix.IFA_F_NODAD | unix.IFA_F_NOPREFIXROUTE
	}
	err := netlink.AddrReplace(k.link, a)
	if err != nil {
		k.link = nil // the interface may have been created anew
	}
	return wrapError("set the address", err)
}

// Remove implements [Machine].
func (k *kernel) Remove() error {
	if k.link == nil || k.isForeign() {
		return nil // if the node has set the address too, that entry expires by itself
	}
	err := netlink.AddrDel(k.link, k.netlinkAddr())
	if errors.Is(err, unix.EADDRNOTAVAIL) || errors.Is(err, unix.ENODEV) {
		return nil
	}
	return wrapError("change addresses", err)
}

// Busy implements [Machine]. It asks the kernel, because that also knows connections that are not accepted yet, and
// closed ones with unsent data. If the kernel cannot list its sockets, Busy returns false.
func (k *kernel) Busy() bool {
	var local unix.Sockaddr
	// If the listener is closed, local stays nil and no socket matches.
	_ = k.socket.Control(func(fd uintptr) { local, _ = unix.Getsockname(int(fd)) })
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

// Listen implements [Machine]. It needs no special rights.
func (k *kernel) Listen(ctx context.Context, hostPort string) (net.Listener, error) {
	config := net.ListenConfig{Control: func(_, _ string, socket syscall.RawConn) error {
		// IP_FREEBIND allows binding to an address that the machine does not have. It also applies to IPv6.
		return control(socket, func(fd int) error { return unix.SetsockoptInt(fd, unix.SOL_IP, unix.IP_FREEBIND, 1) })
	}}
	config.SetMultipathTCP(false) // a multipath socket does not accept the filter of Admit
	ln, err := config.Listen(ctx, "tcp", hostPort)
	if err != nil {
		return nil, fmt.Errorf("listen for --vip: %w", err)
	}
	k.socket, err = ln.(*net.TCPListener).SyscallConn()
	if err != nil {
		return nil, errors.Join(err, ln.Close())
	}
	return ln, nil
}

// control calls do with the file descriptor of a socket.
func control(socket syscall.RawConn, do func(fd int) error) (err error) {
	controlErr := socket.Control(func(fd uintptr) { err = do(int(fd)) })
	return errors.Join(controlErr, err)
}

// Admit implements [Machine]. Closing the listener instead would make the kernel refuse new connections, and their
// clients would fail.
func (k *kernel) Admit(on bool) error {
	return wrapError("filter new connections", control(k.socket, func(fd int) error {
		if on {
			return unix.SetsockoptInt(fd, unix.SOL_SOCKET, unix.SO_DETACH_FILTER, 0)
		}
		filter := dropSYN(k.IP)
		program := &unix.SockFprog{Len: uint16(len(filter)), Filter: &filter[0]}
		return unix.SetsockoptSockFprog(fd, unix.SOL_SOCKET, unix.SO_ATTACH_FILTER, program)
	}))
}

// dropSYN returns a socket filter in classic BPF that drops the first packet of each connection to ip.
//
// The filter compares fields of the packet one after the other: the TCP flags, the IP version, and each word of the
// destination address. It keeps the packet at the first field that differs, and drops it if all match. So open
// connections go on, and so do new ones to the machine's other addresses.
func dropSYN(ip netip.Addr) []unix.SockFilter {
	const (
		// header is SKF_NET_OFF. Offsets from there on are in the IP header, and smaller ones in the TCP header.
		header   = 1<<32 - 0x100000
		flags    = 13 // the offset of the flags in the TCP header
		syn, ack = 0x02, 0x10
	)
	type field struct {
		size               uint16
		offset, mask, want uint32
	}
	version, destination := uint32(4), uint32(16) // destination is an offset in the IP header
	if ip.Is6() {
		version, destination = 6, 24
	}
	fields := []field{{unix.BPF_B, flags, syn | ack, syn}, {unix.BPF_B, header, 0xf0, version << 4}}
	for i := uint32(0); i < uint32(ip.BitLen()/8); i += 4 {
		word := binary.BigEndian.Uint32(ip.AsSlice()[i:])
		fields = append(fields, field{unix.BPF_W, header + destination + i, 1<<32 - 1, word})
	}
	var filter []unix.SockFilter
	for _, f := range fields {
		filter = append(filter,
			unix.SockFilter{Code: unix.BPF_LD | f.size | unix.BPF_ABS, K: f.offset},
			unix.SockFilter{Code: unix.BPF_ALU | unix.BPF_AND | unix.BPF_K, K: f.mask},
			unix.SockFilter{Code: unix.BPF_JMP | unix.BPF_JEQ | unix.BPF_K, K: f.want, Jt: 1},
			unix.SockFilter{Code: unix.BPF_RET | unix.BPF_K, K: 1<<32 - 1}, // the field differs: keep the packet
		)
	}
	return append(filter, unix.SockFilter{Code: unix.BPF_RET | unix.BPF_K}) // all fields match: drop the packet
}

// Announce implements [Machine].
func (k *kernel) Announce() error {
	// The interface is read again, because the hardware address of a bridge or a bond can change.
	link, err := netlink.LinkByIndex(k.link.Attrs().Index)
	if err != nil {
		return wrapError("look up "+k.link.Attrs().Name, err)
	}
	k.link = link
	file, err := k.openPacketSocket()
	if err != nil {
		return err
	}
	return errors.Join(k.send(file, announcement(k.IP, k.link.Attrs().HardwareAddr)), file.Close())
}

// Probe implements [Machine].
func (k *kernel) Probe(ctx context.Context) (string, error) {
	file, err := k.openPacketSocket()
	if err != nil {
		return "", err
	}
	defer file.Close()
	received := make([]byte, 128)
	for i := 0; i < probeCount && ctx.Err() == nil; i++ {
		sendErr := k.send(file, probe(k.IP, k.link.Attrs().HardwareAddr))
		deadlineErr := file.SetReadDeadline(time.Now().Add(probeTimeout))
		if err := errors.Join(sendErr, deadlineErr); err != nil {
			return "", err
		}
		for {
			n, err := file.Read(received)
			if errors.Is(err, os.ErrDeadlineExceeded) {
				break
			}
			if err != nil {
				return "", wrapError("read on "+k.link.Attrs().Name, err)
			}
			if owner := ownerOf(k.IP, received[:n]); owner != nil {
				return owner.String(), nil
			}
		}
	}
	return "", ctx.Err()
}

// openPacketSocket opens a socket on the interface for the packets of ARP, or for those of IPv6.
func (k *kernel) openPacketSocket() (*os.File, error) {
	fd, err := unix.Socket(unix.AF_PACKET, unix.SOCK_DGRAM|unix.SOCK_CLOEXEC|unix.SOCK_NONBLOCK, 0)
	if err != nil {
		return nil, wrapError("open a packet socket", err)
	}
	file := os.NewFile(uintptr(fd), "packet socket")
	if err := unix.Bind(fd, k.linkAddress(nil)); err != nil {
		return nil, errors.Join(wrapError("bind a packet socket", err), file.Close())
	}
	return file, nil
}

// linkAddress returns the socket address of a hardware address on the interface. mac is nil for binding.
func (k *kernel) linkAddress(mac net.HardwareAddr) *unix.SockaddrLinklayer {
	kind := uint16(unix.ETH_P_ARP)
	if k.IP.Is6() {
		kind = unix.ETH_P_IPV6
	}
	a := &unix.SockaddrLinklayer{
		Protocol: binary.NativeEndian.Uint16(binary.BigEndian.AppendUint16(nil, kind)), // in network byte order
		Ifindex:  k.link.Attrs().Index,
		Halen:    uint8(len(mac)),
	}
	copy(a.Addr[:], mac)
	return a
}

// send sends a packet on a socket of openPacketSocket.
func (k *kernel) send(file *os.File, p packet) error {
	socket, err := file.SyscallConn()
	if err == nil {
		err = control(socket, func(fd int) error { return unix.Sendto(fd, p.data, 0, k.linkAddress(p.to)) })
	}
	return wrapError("send on "+k.link.Attrs().Name, err)
}

// wrapError adds to an error what was being done. If rights are missing, it says how to grant them instead. That
// includes EAFNOSUPPORT, because a systemd unit without the drop-in does not allow these kinds of sockets either.
func wrapError(op string, err error) error {
	switch {
	case err == nil:
		return nil
	case errors.Is(err, unix.EPERM), errors.Is(err, unix.EAFNOSUPPORT):
		return fmt.Errorf("no permission to %s: the node requires CAP_NET_ADMIN and CAP_NET_RAW. "+
			"For systemd, add the drop-in /usr/share/understudy/virtual-address.conf", op)
	}
	return fmt.Errorf("%s: %w", op, err)
}
