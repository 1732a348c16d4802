package vip

import (
	"net/netip"
	"runtime"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"
)

// An operator or another program sets the address after the node has started.
func TestAnAddressThatTheNodeDidNotSetStays(t *testing.T) {
	runtime.LockOSThread() // never undone: the thread ends with the test
	if err := unix.Unshare(unix.CLONE_NEWNET); err != nil {
		t.Skipf("there can be no network namespace for this test: %v", err)
	}
	link := &netlink.Bridge{LinkAttrs: netlink.LinkAttrs{Name: "eth0"}}
	require.NoError(t, netlink.LinkAdd(link))
	for _, text := range []string{"10.0.0.100/32", "10.0.0.100/24", "fd00::100/128", "fd00::100/64"} {
		static, err := netlink.ParseAddr(text)
		require.NoError(t, err)
		found := func() []netlink.Addr {
			all, err := netlink.AddrList(link, netlink.FAMILY_ALL)
			require.NoError(t, err)
			return slices.DeleteFunc(all, func(a netlink.Addr) bool { return !a.IP.Equal(static.IP) })
		}
		k := &kernel{Address: Address{netip.MustParsePrefix(text).Addr(), "eth0"}}
		require.NoError(t, k.Prepare())
		require.NoError(t, k.Set(lifetime))
		require.NoError(t, k.Set(lifetime))
		require.NoError(t, k.Remove())
		require.Empty(t, found())

		require.NoError(t, netlink.AddrAdd(link, static))
		before := found()
		require.NoError(t, k.Remove())
		require.Equal(t, before, found(), text)
		require.ErrorContains(t, k.Set(lifetime), "already an address of eth0", text)
		require.Equal(t, before, found(), text)

		require.NoError(t, netlink.AddrDel(link, static))
		require.NoError(t, k.Set(lifetime))
		require.NoError(t, k.Remove())
	}
}
