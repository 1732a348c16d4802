package vip

import (
	"net/netip"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestAddress_ChoosesInterface(t *testing.T) {
	prefixes := func(networks ...string) (all []netip.Prefix) {
		for _, n := range networks {
			all = append(all, netip.MustParsePrefix(n))
		}
		return all
	}
	interfaces := []netInterface{
		{"lo", false, prefixes("127.0.0.1/8")},
		{"eth0", true, prefixes("10.0.0.1/24", "10.0.0.2/24", "fd00::1/64", "10.1.0.1/24")},
		{"eth1", true, prefixes("10.1.0.2/24", "10.2.0.1/31")},
		{"wg0", false, prefixes("10.9.0.1/24")},
	}
	for text, want := range map[string]string{
		"10.0.0.254": "=eth0", "fd00::100": "=eth0", "::ffff:10.0.0.100": "=eth0", "10.2.0.0": "=eth1", "10.1.0.9@eth1": "=eth1", "192.0.2.1@eth0": "=eth0",
		"10.0.0.255":                "network or broadcast address of 10.0.0.0/24",
		"10.0.0.0":                  "network or broadcast address of 10.0.0.0/24",
		"10.0.1.1":                  "add @INTERFACE, or choose an address in one of [10.0.0.0/24, fd00::/64, 10.1.0.0/24, 10.2.0.0/31]",
		"10.0.0.2@eth1":             "already assigned to eth0",
		"10.1.0.9":                  "add @eth0 or @eth1",
		"10.9.0.9":                  "wg0 does not support ARP",
		"10.0.0.9@123456789012345":  "interface 123456789012345 not found: specify one of lo, eth0, eth1, wg0",
		"10.0.0.9@1234567890123456": "of 1 to 15 bytes",
		"10.0.0.9@":                 "of 1 to 15 bytes",
		"10.0.0.9/24":               "omit the port and prefix length",
		"10.0.0.9:8080":             "omit the port and prefix length",
		"fd00::9%eth0":              "is not an IP address",
		"127.0.0.2":                 "loopback",
		"fe80::1":                   "link-local",
		"224.0.0.1":                 "multicast",
	} {
		a, err := Parse(text)
		i := 0
		if err == nil {
			i, err = a.chooseInterface(interfaces)
		}
		if want[0] == '=' {
			require.NoError(t, err, text)
			require.Equal(t, want[1:], interfaces[i].name, text)
		} else {
			require.ErrorContains(t, err, want, text)
		}
	}
}
