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
	// probeCount is the number of packets sent to detect an address conflict.
	probeCount = 3
	// probeTimeout is how long to wait for a reply to each probe.
	probeTimeout = 200 * time.Millisecond
)

// kernel implements [Machine] on Linux. It uses netlink to manage the address, a socket filter on the listener to drop
// new connections, and a packet socket for announcements and probes.
//
// It never modifies an address added by an operator or another program. An address added by a node is recognized by its
// attributes ([kernel.isSetByNode]), which works across restarts without persistent state.
type kernel struct {
	Address
	link   netlink.Link    // the VIP's interface; nil if it must be looked up
	socket syscall.RawConn // the listener's socket
}

// Kernel returns a [Machine] that manages a on the local machine. It has no side effects.
func Kernel(a Address) (Machine, error) { return &kernel{Address: a}, nil }

// Prepare implements [Machine]. It exercises operations that require CAP_NET_ADMIN and CAP_NET_RAW, so that a standby
// reports missing capabilities before it has to take over.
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

// Check implements [Machine]. It does not repeat Prepare's checks, because a process retains its capabilities.
func (k *kernel) Check() error {
	link, err := k.lookupLink()
	if errors.Is(err, netlink.ErrDumpInterrupted) { // An address changed during the dump.
		link, err = k.lookupLink()
	}
	if err != nil {
		return err // Keep k.link, so that Remove can still find the address.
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

// isIPv6Disabled reports whether IPv6 is known to be disabled on the named interface.
func isIPv6Disabled(name string) bool {
	value, err := os.ReadFile("/proc/sys/net/ipv6/conf/" + name + "/disable_ipv6")
	return err == nil && string(value) != "0\n"
}

// findLink caches the VIP's interface in k.link, which is nil after an error.
func (k *kernel) findLink() (err error) {
	k.link, err = k.lookupLink()
	return err
}

// lookupLink returns the VIP's interface.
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
				interfaces[i].addresses = append(interfaces[i].addresses, addrPrefix(a))
			}
		}
	}
	i, err := k.chooseInterface(interfaces)
	if err != nil {
		return nil, err
	}
	return links[i], nil
}

func addrPrefix(a netlink.Addr) netip.Prefix {
	ip, _ := netip.AddrFromSlice(a.IP)
	bits, _ := a.Mask.Size()
	return netip.PrefixFrom(ip.Unmap(), bits)
}

// isSetByNode reports whether a is the VIP as a node assigns it: with a full-length prefix and a short lifetime.
func (k *kernel) isSetByNode(a netlink.Addr) bool {
	return addrPrefix(a) == netip.PrefixFrom(k.IP, k.IP.BitLen()) && a.ValidLft >= 0 && a.ValidLft <= int(lifetime.Seconds())
}

// isForeign reports whether something other than a node has assigned the VIP to the interface. Set would shorten the
// lifetime of such an address, and Remove would delete it.
func (k *kernel) isForeign() bool {
	// Ignore the error, because an interrupted dump must not prevent a renewal.
	addresses, _ := netlink.AddrList(k.link, netlink.FAMILY_ALL)
	return slices.ContainsFunc(addresses, func(a netlink.Addr) bool {
		return addrPrefix(a).Addr() == k.IP && !k.isSetByNode(a)
	})
}

// netlinkAddr returns the VIP with a full-length prefix, so that adding it does not affect routing.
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
		// Disable duplicate address detection, which would take a second and fail while a frozen holder has the
		// address. Leave the preferred lifetime at 0, or outgoing connections would use the VIP as their source and
		// break when it moves.
		a.Flags = unix.IFA_F_NODAD | unix.IFA_F_NOPREFIXROUTE
	}
	err := netlink.AddrReplace(k.link, a)
	if err != nil {
		k.link = nil // the interface may have been recreated
	}
	return wrapError("set the address", err)
}

// Remove implements [Machine].
func (k *kernel) Remove() error {
	if k.link == nil || k.isForeign() {
		return nil // if the node also added the address, that entry expires automatically
	}
	err := netlink.AddrDel(k.link, k.netlinkAddr())
	if errors.Is(err, unix.EADDRNOTAVAIL) || errors.Is(err, unix.ENODEV) {
		return nil
	}
	return wrapError("change addresses", err)
}

// Busy implements [Machine]. It queries the kernel, which also tracks connections that have not been accepted yet and
// closed connections with unsent data. It returns false if the sockets cannot be listed.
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
	closedStates := []uint8{netlink.TCP_LISTEN, netlink.TCP_FIN_WAIT2, netlink.TCP_TIME_WAIT, netlink.TCP_CLOSE}
	return slices.ContainsFunc(sockets, func(s *netlink.Socket) bool {
		return int(s.ID.SourcePort) == port && s.ID.Source.Equal(k.IP.AsSlice()) && !slices.Contains(closedStates, s.State)
	})
}

// Listen implements [Machine]. It requires no privileges.
func (k *kernel) Listen(ctx context.Context, hostPort string) (net.Listener, error) {
	config := net.ListenConfig{Control: func(_, _ string, socket syscall.RawConn) error {
		// IP_FREEBIND allows binding to an unassigned address. It also applies to IPv6.
		return control(socket, func(fd int) error { return unix.SetsockoptInt(fd, unix.SOL_IP, unix.IP_FREEBIND, 1) })
	}}
	config.SetMultipathTCP(false) // MPTCP sockets do not support Admit's filter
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

// control calls do with the socket's file descriptor.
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

// dropSYN returns a classic BPF socket filter that drops initial SYN packets addressed to ip.
//
// The filter compares the TCP flags, the IP version and each word of the destination address in turn. It accepts the
// packet at the first mismatch and drops it if all fields match, so established connections and new connections to
// other addresses are unaffected.
func dropSYN(ip netip.Addr) []unix.SockFilter {
	const (
		// header is SKF_NET_OFF. Offsets from this value up refer to the IP header, and lower ones to the TCP header.
		header   = 1<<32 - 0x100000
		flags    = 13 // offset of the flags in the TCP header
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
			unix.SockFilter{Code: unix.BPF_RET | unix.BPF_K, K: 1<<32 - 1}, // mismatch: accept the packet
		)
	}
	return append(filter, unix.SockFilter{Code: unix.BPF_RET | unix.BPF_K}) // all fields match: drop the packet
}

// Announce implements [Machine].
func (k *kernel) Announce() error {
	// Reload the interface, because the MAC address of a bridge or bond can change.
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
			if owner := parseOwner(k.IP, received[:n]); owner != nil {
				return owner.String(), nil
			}
		}
	}
	return "", ctx.Err()
}

// openPacketSocket opens a packet socket on the interface for ARP or IPv6, depending on the VIP.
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

// linkAddress returns the link-layer socket address for mac on the interface. Pass nil to bind.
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

// send sends p on a socket returned by openPacketSocket.
func (k *kernel) send(file *os.File, p packet) error {
	socket, err := file.SyscallConn()
	if err == nil {
		err = control(socket, func(fd int) error { return unix.Sendto(fd, p.data, 0, k.linkAddress(p.to)) })
	}
	return wrapError("send on "+k.link.Attrs().Name, err)
}

// wrapError annotates err with op, or replaces a permission error with instructions for granting the capabilities. That
// includes EAFNOSUPPORT, because without the drop-in, the systemd unit also blocks these socket families.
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
