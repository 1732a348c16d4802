package vip

import (
	"bytes"
	"encoding/binary"
	"net"
	"net/netip"
	"slices"
)

// The packets are those of RFC 5227 for IPv4, and of RFC 4861 and 4862 for IPv6.
const (
	arpHead       = "\x00\x01\x08\x00\x06\x04" // for Ethernet and IPv4
	icmp          = 58
	solicitation  = 135
	advertisement = 136
	override      = 0x20 // flag of an advertisement: replace what is known
	targetOption  = 2    // it has the hardware address of the target
)

// packet is the contents of an Ethernet frame, and its receiver.
type packet struct {
	to   net.HardwareAddr
	data []byte
}

// announcement tells all machines that ip is at mac.
func announcement(ip netip.Addr, mac net.HardwareAddr) packet {
	if ip.Is4() {
		return arp(mac, ip, ip)
	}
	return discovery(ip, netip.IPv6LinkLocalAllNodes(), slices.Concat([]byte{advertisement, 0, 0, 0, override, 0, 0, 0}, ip.AsSlice(), []byte{targetOption, 1}, mac))
}

// probe asks which machine has ip. It has no sender's address, so it changes no machine's cache.
func probe(ip netip.Addr, mac net.HardwareAddr) packet {
	if ip.Is4() {
		return arp(mac, netip.IPv4Unspecified(), ip)
	}
	group := [16]byte{0: 0xff, 1: 0x02, 11: 0x01, 12: 0xff}
	copy(group[13:], ip.AsSlice()[13:])
	return discovery(netip.IPv6Unspecified(), netip.AddrFrom16(group), slices.Concat([]byte{solicitation, 0, 0, 0, 0, 0, 0, 0}, ip.AsSlice()))
}

// arp returns a request to all machines.
func arp(mac net.HardwareAddr, sender, target netip.Addr) packet {
	return packet{bytes.Repeat([]byte{0xff}, 6), slices.Concat([]byte(arpHead), []byte{0, 1}, mac, sender.AsSlice(), make([]byte, 6), target.AsSlice())}
}

// discovery returns a packet of IPv6 with a message of neighbor discovery, and sets its checksum.
func discovery(from, group netip.Addr, message []byte) packet {
	addresses := slices.Concat(from.AsSlice(), group.AsSlice())
	sum := uint32(len(message) + icmp)
	for word := range slices.Chunk(slices.Concat(addresses, message), 2) {
		sum += uint32(binary.BigEndian.Uint16(word))
		sum = sum&0xffff + sum>>16
	}
	binary.BigEndian.PutUint16(message[2:], ^uint16(sum))
	head := []byte{6 << 4, 0, 0, 0, 0, byte(len(message)), icmp, 255}
	return packet{slices.Concat([]byte{0x33, 0x33}, group.AsSlice()[12:]), slices.Concat(head, addresses, message)}
}

// userOf returns the hardware address at which a received packet says that ip is, or nil.
func userOf(ip netip.Addr, p []byte) net.HardwareAddr {
	switch {
	case ip.Is4() && len(p) >= 28 && string(p[:6]) == arpHead && bytes.Equal(p[14:18], ip.AsSlice()):
		return p[8:14]
	case ip.Is6() && len(p) >= 72 && p[6] == icmp && p[40] == advertisement && bytes.Equal(p[48:64], ip.AsSlice()) && p[64] == targetOption:
		return p[66:72]
	}
	return nil
}
