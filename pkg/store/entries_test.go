package store

import (
	"math"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
)

func TestPack_RoundTrips(t *testing.T) {
	for _, e := range []kv.Entry{
		{Key: "k", Mod: 7}, // a tombstone
		{Key: "k", Value: "", Create: 2, Mod: 2, Version: 1},
		{Key: strings.Repeat("k", kv.MaxKey), Value: "v", Create: 2, Mod: 2, Version: 1, Lease: kv.DeadlineLease},
		{
			Key: strings.Repeat("\xff", kv.MaxKey), Value: strings.Repeat("v", kv.MaxValue), Create: 1,
			Mod: math.MaxUint64, Version: math.MaxUint64, Lease: kv.MaxLeaseID,
		},
	} {
		p := pack(&e, kv.MaxInstant-1)
		if e.Lease == kv.DeadlineLease {
			require.Equal(t, kv.MaxInstant-1, p.deadline())
		} else {
			require.Zero(t, p.deadline())
		}
		require.Equal(t, e, p.unpack())
		require.Equal(t, e.Key, p.key())
		require.Equal(t, e.Mod, p.mod())
		require.Equal(t, e.Deleted(), p.deleted())
		require.Equal(t, e.Key, packedKey(e.Key).key())
	}
	require.Empty(t, packedKey("").key(), "the race detector checks that it does not point past its allocation")
	require.Nil(t, (*packed)(nil).entry())
}
