package disk_test

import (
	"context"
	"crypto/rand"
	"io"
	"os"
	"path/filepath"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/sys/disk"
)

// The test uses a real file, because the in-memory disk does not enforce the alignment rules of direct I/O.
func TestOpenUncached_ReadsAnySizeAtLimitedRate(t *testing.T) {
	name := filepath.Join(t.TempDir(), "file")
	synctest.Test(t, func(t *testing.T) {
		for _, size := range []int{0, 1, 4096, 1<<20 + 17} {
			want := make([]byte, size)
			_, _ = rand.Read(want)
			require.NoError(t, os.WriteFile(name, want, 0o600))
			r, err := disk.OpenUncached(t.Context(), disk.OS(), "test", name)
			require.NoError(t, err)
			start := time.Now()
			got, err := io.ReadAll(r)
			require.NoError(t, err)
			require.NoError(t, r.Close())
			require.Equal(t, want, got)
			require.InDelta(t, float64(size)/(8<<20), time.Since(start).Seconds(), 0.001)
		}
		ctx, cancel := context.WithCancel(t.Context())
		cancel()
		r, err := disk.OpenUncached(ctx, disk.OS(), "test", name)
		require.NoError(t, err)
		defer r.Close()
		_, err = io.ReadAll(r)
		require.ErrorIs(t, err, context.Canceled)
	})
}
