package netns

import (
	"net"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestNextClientAddress_SkipsOpenNetworks(t *testing.T) {
	var counter atomic.Uint32
	var used []net.Addr
	for range 256 {
		address, err := nextClientAddress(&counter, used)
		require.NoError(t, err)
		used = append(used, &net.IPNet{IP: address.AsSlice(), Mask: net.CIDRMask(24, 32)})
	}

	_, err := nextClientAddress(&counter, used)
	require.EqualError(t, err, "too many networks (max 256)")

	address, err := nextClientAddress(&counter, used[:255])
	require.NoError(t, err)
	require.Equal(t, used[255].String(), address.String()+"/24")
}
