package vip

import (
	"net"
	"net/netip"
	"testing"

	"github.com/stretchr/testify/require"
)

// A probe reads untrusted packets, which any host on the network can send.
func TestParseOwner_RequiresCompleteAnnouncement(t *testing.T) {
	mac := net.HardwareAddr{2, 0, 0, 0, 0, 9}
	for _, ip := range []netip.Addr{netip.MustParseAddr("10.0.0.100"), netip.MustParseAddr("fd00::100")} {
		claim := announcement(ip, mac).data
		require.Equal(t, mac, parseOwner(ip, claim))
		require.Nil(t, parseOwner(ip.Next(), claim))
		require.Nil(t, parseOwner(ip, probe(ip, mac).data), "two nodes may start together")
		for n := range claim {
			require.Nil(t, parseOwner(ip, claim[:n:n]))
		}
	}
}
