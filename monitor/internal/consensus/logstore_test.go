package consensus

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/raft"
	"github.com/stretchr/testify/require"
)

func TestWritePause(t *testing.T) {
	for maps, want := range map[int]time.Duration{1: 0, 49: 0, 50: time.Millisecond, 1000: 20 * time.Millisecond} {
		require.Equal(t, want, writePause(maps), "%d maps", maps)
	}
}

func TestOnlyAWriteRightAfterAnotherWaits(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		store, err := openStore(t.Context(), testOptions(t.TempDir()).withDefaults())
		require.NoError(t, err)
		defer store.Close()
		store.pause = func() time.Duration { return 20 * time.Millisecond }
		write := func(index uint64) time.Duration {
			began := time.Now()
			require.NoError(t, store.StoreLog(&raft.Log{Index: index}))
			return time.Since(began)
		}
		require.Zero(t, write(1))
		time.Sleep(5 * time.Millisecond)
		require.Equal(t, 15*time.Millisecond, write(2))
		time.Sleep(20 * time.Millisecond)
		require.Zero(t, write(3))
	})
}
