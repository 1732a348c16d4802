package clusterclient

import (
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"

	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"

	"understudy.example/pkg/transport/wire"
)

func TestIsLocal_RecognizesLoopback(t *testing.T) {
	require.True(t, IsLocal("127.0.0.2:1"))
	require.False(t, IsLocal("203.0.113.77:1"))
	require.False(t, IsLocal("no port"))
}

func TestRouteTable_FollowsLocalPartner(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var lookups atomic.Int64
		table := newRouteTable(fixedAddresses(), zerolog.Nop())
		go table.locateNodes(t.Context(), func(address string) bool {
			lookups.Add(1)
			return strings.HasPrefix(address, "here:")
		})
		announce := func(primary, partner string) string {
			_, err := table.update("m", wire.PrimaryEvent{Cluster: "c", Epoch: 1, Address: primary, Partner: partner})
			require.NoError(t, err)
			synctest.Wait()
			route, _ := table.get(0)
			return route.LocalPartner
		}

		require.Equal(t, "here:1", announce("there:1", "here:1"))
		require.Empty(t, announce("here:1", "there:1"))
		require.EqualValues(t, 2, lookups.Load())

		synctest.Sleep(locateInterval)
		require.EqualValues(t, 4, lookups.Load())

		require.Empty(t, announce("here:1", "here:2"))
		require.Empty(t, announce("there:1", "there:2"))
		require.Empty(t, announce("there:1", ""))
		require.Empty(t, table.local)
		require.Equal(t, "here:1", announce("there:1", "here:1"))
	})
}
