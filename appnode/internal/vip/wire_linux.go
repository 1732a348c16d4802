package vip

import (
	"context"
	"encoding/binary"
	"errors"
	"net"
	"os"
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
