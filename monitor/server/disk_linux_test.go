package server

import (
	"context"
	"os"
	"path/filepath"
	"testing"
	"testing/synctest"

	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"

	"understudy.example/pkg/sys/disk"
)

// The registry needs all room that is left on a full disk.
func TestAProbeOfAFullDiskTakesNoRoom(t *testing.T) {
	dir := t.TempDir()
	synctest.Test(t, func(t *testing.T) {
		d := newDiskProbe(dir, nil)
		require.NoError(t, os.Symlink("/dev/full", filepath.Join(dir, "probe")))
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		go func() { _ = d.Run(ctx, zerolog.Nop(), func() {}) }()
		synctest.Wait()
		require.True(t, disk.IsFull(d.Err()))
		files, err := os.ReadDir(dir)
		require.NoError(t, err)
		require.Empty(t, files)
	})
}
