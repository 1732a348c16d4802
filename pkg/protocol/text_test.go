package protocol

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestCheckReason_RequiresOneBoundedLine(t *testing.T) {
	for _, good := range []string{
		"", "disk lost", strings.Repeat("<", MaxReason-1), strings.Repeat("<", MaxReason), strings.Repeat("ä", MaxReason/2), "a\u00a0b 👩‍🚒",
	} {
		require.NoError(t, CheckReason(good), good)
	}
	require.ErrorContains(t, CheckReason(strings.Repeat("<", MaxReason+1)), "the reason is too long: 1001 bytes, limit 1000")
	for _, bad := range []string{"a\x00", "a\nb", "a\tb", "\x1b[2J", "a\u2028b", "a\u0085b", "a\xff"} {
		require.ErrorContains(t, CheckReason(bad), "remove line breaks and control characters", "%q", bad)
	}
}

func TestCheckAddress_RequiresBoundedHostPort(t *testing.T) {
	long := strings.Repeat("a", MaxAddress-6)
	for _, good := range []string{"a:1", "10.0.0.1:8080", "[fe80::1]:8080", "app_1.example:80", long[1:] + ":65535", long + ":65535"} {
		require.NoError(t, CheckAddress(good), good)
	}
	for _, bad := range []string{
		"", "a b:1", "a/b:1", "a:1\n", "user@host:1", "a\x00:1", "a?:1", "a" + long + ":65535", "a" + long + ":1",
		"a", ":1", "a:", "a:0", "a:65536", "a:-1", "a:http", "fe80::1:1", "a]:1", "[]:1", "[::1:1", "::1", "a:1:1", strings.Repeat("\x00", 1<<20),
	} {
		err := CheckAddress(bad)
		require.ErrorContains(t, err, "is not a valid address: use host:port")
		require.Less(t, len(err.Error()), 2000)
	}
	require.ErrorContains(t, CheckAddress("[fe80::1%eth0]:8080"), "has a zone")
}

func TestCheckName_RejectsInvalidNames(t *testing.T) {
	long := strings.Repeat("n", 63)
	for _, good := range []string{"a", "_", "7", "App-1.eu_west", long} {
		require.NoError(t, CheckName("node", good), good)
	}
	for _, bad := range []string{"", ".", "..", "-x", "a b", "a/b", "é", "a\n", long + "n"} {
		require.ErrorContains(t, CheckName("node", bad), "is not a valid node name: use 1 to 63 letters", bad)
	}
}
