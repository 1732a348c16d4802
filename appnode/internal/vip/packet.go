package vip

import (
	"bytes"
	"encoding/binary"
	"net"
	"net/netip"
	"slices"
)

// The packets are those of ARP for IPv4 (RFC 5227), and of neighbor discovery for IPv6 (RFC 4861 and 4862).
const (
	// arpHeader begins each ARP packet: the types of Ethernet and IPv4, and the lengths of their addresses.
	arpHeader = "\x00\x01\x08\x00\x06\x04"

	protocolICMPv6 = 58
	solicitation   = 135  // the ICMPv6 type that asks for a hardware address
	advertisement  = 136  // the ICMPv6 type that states one
	overrideFlag   = 0x20 // makes the receivers of an advertisement replace their cached entry
	targetOption   = 2    // the option of an advertisement that has the hardware address
)

// packet is the payload of an Ethernet frame, and its destination.
type packet struct {
	to   net.HardwareAddr
	data []byte
}

// announcement returns the packet that makes all machines of the network send to mac for ip.
func announcement(ip netip.Addr, mac net.HardwareAddr) packet {
	if ip.Is4() {
		return arp(mac, ip, ip)
	}
	message := slices.Concat(
		[]byte{advertisement, 0, 0, 0, overrideFlag, 0, 0, 0}, // type, code, checksum, flags
		ip.AsSlice(),
		[]byte{targetOption, 1}, mac, // the length of an option counts units of 8 bytes
	)
	return discovery(ip, netip.IPv6LinkLocalAllNodes(), message)
}

// probe returns the packet that asks which machine has ip. It has no sender's IP address, so it changes no machine's
// cache.
func probe(ip netip.Addr, mac net.HardwareAddr) packet {
	if ip.Is4() {
		return arp(mac, netip.IPv4Unspecified(), ip)
	}
	// The solicited-node group of ip is ff02::1:ff00:0 with the last three bytes of ip.
	group := [16]byte{0: 0xff, 1: 0x02, 11: 0x01, 12: 0xff}
	copy(group[13:], ip.AsSlice()[13:])
	message := slices.Concat([]byte{solicitation, 0, 0, 0, 0, 0, 0, 0}, ip.AsSlice())
	return discovery(netip.IPv6Unspecified(), netip.AddrFrom16(group), message)
}

// arp returns an ARP request to all machines.
func arp(mac net.HardwareAddr, sender, target netip.Addr) packet {
	return packet{
		to: bytes.Repeat([]byte{0xff}, 6),
		data: slices.Concat(
			[]byte(arpHeader),
			[]byte{0, 1}, // the operation "request"
			mac, sender.AsSlice(),
			make([]byte, 6), target.AsSlice(),
		),
	}
}

// discovery returns an IPv6 packet to a multicast group, with a message of neighbor discovery. It writes the
// checksum into the message.
func discovery(from, group netip.Addr, message []byte) packet {
	addresses := slices.Concat(from.AsSlice(), group.AsSlice())
	// The checksum also covers a pseudo-header, which has the addresses, the length and the protocol.
	sum := uint32(len(message) + protocolICMPv6)
	for word := range slices.Chunk(slices.Concat(addresses, message), 2) {
		sum += uint32(binary.BigEndian.Uint16(word))
		sum = sum&0xffff + sum>>16
	}
	binary.BigEndian.PutUint16(message[2:], ^uint16(sum))
	// The header has version 6, the length, the protocol, and the hop limit that neighbor discovery requires.
	head := []byte{6 << 4, 0, 0, 0, 0, byte(len(message)), protocolICMPv6, 255}
	return packet{
		to:   slices.Concat([]byte{0x33, 0x33}, group.AsSlice()[12:]), // the Ethernet address of the group
		data: slices.Concat(head, addresses, message),
	}
}

// ownerOf returns the hardware address that a received packet states for ip, or nil. Any machine of the network can
// send such packets, so p may have any length and contents. The result points into p.
func ownerOf(ip netip.Addr, p []byte) net.HardwareAddr {
	switch {
	case ip.Is4() && len(p) >= 28 && string(p[:6]) == arpHeader && bytes.Equal(p[14:18], ip.AsSlice()):
		return p[8:14] // the sender's hardware address, which its IP address follows
	case ip.Is6() && len(p) >= 72 && p[6] == protocolICMPv6 && p[40] == advertisement &&
		bytes.Equal(p[48:64], ip.AsSlice()) && p[64] == targetOption:
		return p[66:72] // the contents of the first option
	}
	return nil
}
