package vip

import (
	"bytes"
	"encoding/binary"
	"net"
	"net/netip"
	"slices"
)

// IPv4 uses ARP (RFC 5227), and IPv6 uses neighbor discovery (RFC 4861 and 4862).
const (
	// arpHeader is the fixed ARP prefix: the Ethernet and IPv4 type codes and their address lengths.
	arpHeader = "\x00\x01\x08\x00\x06\x04"

	protocolICMPv6 = 58
	solicitation   = 135  // ICMPv6 neighbor solicitation
	advertisement  = 136  // ICMPv6 neighbor advertisement
	overrideFlag   = 0x20 // makes receivers of an advertisement replace their cache entry
	targetOption   = 2    // target link-layer address option
)

// packet is an Ethernet payload and its destination.
type packet struct {
	to   net.HardwareAddr
	data []byte
}

// announcement returns a gratuitous ARP or unsolicited neighbor advertisement that maps ip to mac.
func announcement(ip netip.Addr, mac net.HardwareAddr) packet {
	if ip.Is4() {
		return arp(mac, ip, ip)
	}
	message := slices.Concat(
		[]byte{advertisement, 0, 0, 0, overrideFlag, 0, 0, 0}, // type, code, checksum, flags
		ip.AsSlice(),
		[]byte{targetOption, 1}, mac, // option lengths are in units of 8 bytes
	)
	return discovery(ip, netip.IPv6LinkLocalAllNodes(), message)
}

// probe returns a packet that asks which machine has ip. Its sender IP address is unspecified, so it does not update
// any neighbor's cache.
func probe(ip netip.Addr, mac net.HardwareAddr) packet {
	if ip.Is4() {
		return arp(mac, netip.IPv4Unspecified(), ip)
	}
	// The solicited-node multicast group is ff02::1:ff00:0 plus the last three bytes of ip.
	group := [16]byte{0: 0xff, 1: 0x02, 11: 0x01, 12: 0xff}
	copy(group[13:], ip.AsSlice()[13:])
	message := slices.Concat([]byte{solicitation, 0, 0, 0, 0, 0, 0, 0}, ip.AsSlice())
	return discovery(netip.IPv6Unspecified(), netip.AddrFrom16(group), message)
}

// arp returns a broadcast ARP request.
func arp(mac net.HardwareAddr, sender, target netip.Addr) packet {
	return packet{
		to: bytes.Repeat([]byte{0xff}, 6),
		data: slices.Concat(
			[]byte(arpHeader),
			[]byte{0, 1}, // opcode: request
			mac, sender.AsSlice(),
			make([]byte, 6), target.AsSlice(),
		),
	}
}

// discovery wraps a neighbor discovery message in an IPv6 packet to a multicast group. It writes the checksum into
// message.
func discovery(from, group netip.Addr, message []byte) packet {
	addresses := slices.Concat(from.AsSlice(), group.AsSlice())
	// The checksum also covers a pseudo-header containing the addresses, length and protocol.
	sum := uint32(len(message) + protocolICMPv6)
	for word := range slices.Chunk(slices.Concat(addresses, message), 2) {
		sum += uint32(binary.BigEndian.Uint16(word))
		sum = sum&0xffff + sum>>16
	}
	binary.BigEndian.PutUint16(message[2:], ^uint16(sum))
	// The header contains the version, length, protocol, and the hop limit required by neighbor discovery.
	header := []byte{6 << 4, 0, 0, 0, 0, byte(len(message)), protocolICMPv6, 255}
	return packet{
		to:   slices.Concat([]byte{0x33, 0x33}, group.AsSlice()[12:]), // the group's Ethernet multicast address
		data: slices.Concat(header, addresses, message),
	}
}

// parseOwner returns the MAC address that the received packet p advertises for ip, or nil. p is untrusted, because any
// machine on the network can send it. The result aliases p.
func parseOwner(ip netip.Addr, p []byte) net.HardwareAddr {
	switch {
	case ip.Is4() && len(p) >= 28 && string(p[:6]) == arpHeader && bytes.Equal(p[14:18], ip.AsSlice()):
		return p[8:14] // sender hardware address, which precedes the sender IP address
	case ip.Is6() && len(p) >= 72 && p[6] == protocolICMPv6 && p[40] == advertisement &&
		bytes.Equal(p[48:64], ip.AsSlice()) && p[64] == targetOption:
		return p[66:72] // body of the first option
	}
	return nil
}
