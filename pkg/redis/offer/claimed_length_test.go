package offer

import (
	"runtime"
	"testing"

	"github.com/stretchr/testify/require"
)

// The primary charges for the bytes of an offer, so a few of them must not make it allocate a long list.
func TestDecode_AllocatesNothingForClaimedLength(t *testing.T) {
	const header, claimed = "\x01r\x00\x00\x00\x00", "\xc0\x3e" // 8,000

	for name, text := range map[string]string{
		"scripts":  header + claimed,
		"programs": header + "\x00" + claimed,
		"calls":    header + "\x00\x01\x01\x00" + claimed,
	} {
		var before, after runtime.MemStats
		runtime.ReadMemStats(&before)
		_, err := Decode(text, "r")
		runtime.ReadMemStats(&after)

		require.Error(t, err, name)
		require.Less(t, after.TotalAlloc-before.TotalAlloc, uint64(64<<10), name)
	}
}
