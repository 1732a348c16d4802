package vip

import (
	"net/netip"
	"os"
	"runtime"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"
)

// An operator or another process assigns the address after the node has started.
func TestKernel_PreservesForeignAddress(t *testing.T) {
	runtime.LockOSThread() // Never unlocked, so the thread exits with the test.
	if err := unix.Unshare(unix.CLONE_NEWNET); err != nil {
		t.Skipf("cannot create a network namespace: %v", err)
	}
	link := &netlink.Bridge{LinkAttrs: netlink.LinkAttrs{Name: "eth0"}}
	require.NoError(t, netlink.LinkAdd(link))
	for _, text := range []string{"10.0.0.100/32", "10.0.0.100/24", "fd00::100/128", "fd00::100/64"} {
		static, err := netlink.ParseAddr(text)
		require.NoError(t, err)
		listAddrs := func() []netlink.Addr {
			all, err := netlink.AddrList(link, netlink.FAMILY_ALL)
			require.NoError(t, err)
			return slices.DeleteFunc(all, func(a netlink.Addr) bool { return !a.IP.Equal(static.IP) })
		}
		k := &kernel{Address: Address{netip.MustParsePrefix(text).Addr(), "eth0"}}
		require.NoError(t, k.Prepare())
		require.NoError(t, k.Set(lifetime))
		require.NoError(t, k.Set(lifetime))
		require.NoError(t, k.Remove())
		require.Empty(t, listAddrs())

		require.NoError(t, netlink.AddrAdd(link, static))
		before := listAddrs()
		require.NoError(t, k.Remove())
		require.Equal(t, before, listAddrs(), text)
		require.ErrorContains(t, k.Set(lifetime), "already assigned to eth0", text)
		require.Equal(t, before, listAddrs(), text)

		require.NoError(t, netlink.AddrDel(link, static))
		require.NoError(t, k.Set(lifetime))
		require.NoError(t, k.Remove())
	}
}

func TestKernel_CheckTracksInterfaceState(t *testing.T) {
	runtime.LockOSThread() // Never unlocked, so the thread exits with the test.
	if err := unix.Unshare(unix.CLONE_NEWNET); err != nil {
		t.Skipf("cannot create a network namespace: %v", err)
	}
	k := &kernel{Address: Address{netip.MustParseAddr("fd00::100"), "eth0"}}
	for range 2 { // The second interface has the same name but a different index.
		require.ErrorContains(t, k.Check(), "interface eth0 not found")
		link := &netlink.Veth{LinkAttrs: netlink.LinkAttrs{Name: "eth0"}, PeerName: "switch"}
		require.NoError(t, netlink.LinkAdd(link))
		require.ErrorContains(t, k.Check(), "eth0 is down")
		require.NoError(t, netlink.LinkSetUp(link))
		require.ErrorContains(t, k.Check(), "eth0 has no carrier")

		port, err := netlink.LinkByName("switch")
		require.NoError(t, err)
		require.NoError(t, netlink.LinkSetUp(port))
		require.NoError(t, k.Check())
		require.NoError(t, k.Set(lifetime))
		require.NoError(t, k.Check(), "the node's own address is not a conflict")

		if os.WriteFile("/proc/sys/net/ipv6/conf/eth0/disable_ipv6", []byte("1"), 0) == nil { // read-only in containers
			require.ErrorContains(t, k.Check(), "IPv6 is disabled on eth0")
		}
		require.NoError(t, netlink.LinkDel(link))
	}
}
