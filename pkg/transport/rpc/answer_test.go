package rpc

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
)

// A watch is not charged for its keys, so long ones must not let its events overdraw the account.
func TestOnlySmallEventsOverdraw(t *testing.T) {
	for size, want := range map[int]error{smallAnswer / 2: nil, smallAnswer: ErrNoMemory} {
		play(t, func(t *testing.T, f *fixture) {
			changes := f.follow()
			w, err := f.Watch(t.Context(), &kv.WatchRequest{Key: pattern(kv.MaxKey), After: 2})
			require.NoError(t, err)
			defer w.Close()
			defer f.take(f.own, fixtureBytes).Release()
			changes.add(putAt(3, size), nil)
			_, err = w.Next(t.Context(), time.Minute)
			require.ErrorIs(t, err, want)
		})
	}
}
