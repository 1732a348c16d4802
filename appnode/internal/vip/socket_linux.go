package vip

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"syscall"

	"golang.org/x/sys/unix"
)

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
