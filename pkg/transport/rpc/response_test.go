package rpc

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/sys/quota"
)

// A watch is not charged for its keys, so long keys must not let its events overdraw the account.
func TestQuota_OnlySmallEventsOverdraw(t *testing.T) {
	for size, want := range map[int]error{smallResponse / 2: nil, smallResponse: ErrNoMemory} {
		withFixture(t, func(t *testing.T, f *fixture) {
			changes := f.serveFeed()
			w, err := f.Watch(t.Context(), &kv.WatchRequest{Key: pattern(kv.MaxKey), After: 2})
			require.NoError(t, err)
			defer w.Close()
			defer f.reserve(f.clientLedger, fixtureBytes).Release()
			changes.add(putAt(3, size), nil)
			_, err = w.Next(t.Context(), time.Minute)
			require.ErrorIs(t, err, want)
		})
	}
}

func TestQuota_ChargesCopyOfForwardedCall(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		const size = 100_000
		f.options.Forward = true
		f.service.blockStuckKey()
		f.putAsync("stuck", pattern(size))
		synctest.Wait()
		require.Greater(t, f.serverLedger.Used(quota.Bytes), int64(2*size))
	})
}
