package understudy

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestMap_CachedNeedsNoMonitor(t *testing.T) {
	withFixture(t, oneMonitor(), func(t *testing.T, f *fixture) {
		f.monitors["m1"].createMap(7, "orders")
		orders, err := f.Map(t.Context(), "orders")
		require.NoError(t, err)
		f.net.PowerOff("m1")
		f.stop["m1"]()
		for _, longest := range []time.Duration{time.Second, 0} { // before and after the client detects the failure
			start := time.Now()
			second, err := f.Map(t.Context(), "orders")
			require.NoError(t, err)
			require.Same(t, orders, second)
			require.LessOrEqual(t, time.Since(start), longest)
			time.Sleep(time.Second)
		}
	})
}

func TestMap_DeletedIsEvictedFromCache(t *testing.T) {
	withFixture(t, oneMonitor(), func(t *testing.T, f *fixture) {
		f.monitors["m1"].createMap(7, "orders")
		_, err := f.Map(t.Context(), "orders")
		require.NoError(t, err)
		f.monitors["m1"].deleteMap()
		time.Sleep(time.Second)
		f.crash("m1")
		_, err = f.Map(t.Context(), "orders")
		require.ErrorIs(t, err, ErrNoMonitor, "the map may have been recreated")
	})
}

func TestClose_CancelsMapLookup(t *testing.T) {
	withFixture(t, oneMonitor(), func(t *testing.T, f *fixture) {
		f.monitors["m1"].createMap(7, "orders")
		_, err := f.Map(t.Context(), "orders")
		require.NoError(t, err)
		f.crash("m1")
		time.AfterFunc(time.Second, f.Close)
		start := time.Now()
		_, err = f.Map(t.Context(), "stock")
		require.ErrorIs(t, err, ErrClosed)
		require.Equal(t, time.Second, time.Since(start))
		_, err = f.Map(t.Context(), "orders")
		require.ErrorIs(t, err, ErrClosed)
	})
}
