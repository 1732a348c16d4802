package server

import (
	"context"
	"os"
	"path/filepath"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"

	"understudy.example/monitor/internal/consensus"
	"understudy.example/pkg/sys/disk"
	"understudy.example/pkg/testkit/memdisk"
)

func TestADiskThatTakesNoDataIsNoticed(t *testing.T) {
	dir := t.TempDir()
	synctest.Test(t, func(t *testing.T) {
		d := newDiskProbe(dir, nil)
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		failures := 0
		go func() { _ = d.Run(ctx, zerolog.Nop(), func() { failures++ }) }()
		synctest.Wait()
		require.NoError(t, d.Err())
		files, err := os.ReadDir(dir)
		require.NoError(t, err)
		require.Empty(t, files)

		require.NoError(t, os.Mkdir(filepath.Join(dir, "probe"), 0o700)) // nothing can be written there
		time.Sleep(probeInterval)
		synctest.Wait()
		require.ErrorContains(t, d.Err(), "probe")
		require.Equal(t, 1, failures)

		require.NoError(t, os.Remove(filepath.Join(dir, "probe")))
		time.Sleep(probeInterval)
		synctest.Wait()
		require.NoError(t, d.Err())
		require.Equal(t, 1, failures)
	})
}

// A monitor whose directory was deleted would begin anew at its next start.
func TestARegistryThatIsGoneCountsAsAFailedDisk(t *testing.T) {
	dir := filepath.Join(t.TempDir(), "data")
	synctest.Test(t, func(t *testing.T) {
		require.NoError(t, os.Mkdir(dir, 0o700))
		require.NoError(t, os.WriteFile(filepath.Join(dir, consensus.LogFile), nil, 0o600))
		d := newDiskProbe(dir, nil)
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		go func() { _ = d.Run(ctx, zerolog.Nop(), func() {}) }()
		synctest.Wait()
		require.NoError(t, d.Err())
		time.Sleep(probeInterval)
		synctest.Wait()
		require.NoError(t, d.Err())

		require.NoError(t, os.Rename(dir, dir+"2"))
		require.NoError(t, os.CopyFS(dir, os.DirFS(dir+"2")))
		time.Sleep(probeInterval)
		synctest.Wait()
		require.ErrorIs(t, d.Err(), disk.ErrGone)
	})
}

// The registry's log is open already, so a failover needs no file descriptor.
func TestALackOfDescriptorsIsNoFailedDisk(t *testing.T) {
	dir := t.TempDir()
	synctest.Test(t, func(t *testing.T) {
		d, files := newDiskProbe(dir, nil), memdisk.NewFaulty(disk.OS())
		d.Probe = disk.NewProbe(files, d.file)
		files.FailAlways("disk probe", syscall.EMFILE)
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		go func() { _ = d.Run(ctx, zerolog.Nop(), func() { t.Error("the leadership is handed over") }) }()
		synctest.Wait()
		require.NoError(t, d.Err())
	})
}
