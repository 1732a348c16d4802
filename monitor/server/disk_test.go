package server

import (
	"path/filepath"
	"sync/atomic"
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

// probedDisk is a disk with a running probe. It also fakes the Raft log, whose writes use the operation name "log".
type probedDisk struct {
	probe    *diskProbe
	mem      *memdisk.Disk
	files    *memdisk.Faulty
	failures atomic.Int32
}

func (p *probedDisk) TestWrite() error              { return p.files.SyncDir("log", "/") }
func (p *probedDisk) OldestWriteAge() time.Duration { return 0 }

// errAfter sleeps for d and returns the probe's error.
func (p *probedDisk) errAfter(d time.Duration) error {
	synctest.Sleep(d)
	return p.probe.Err()
}

func (p *probedDisk) createLog(t *testing.T) {
	require.NoError(t, disk.MakeDir(p.mem, "test", "/data"))
	require.NoError(t, disk.WriteFile(p.mem, "test", filepath.Join("/data", consensus.LogFile), nil))
}

func withProbedDisk(t *testing.T, test func(t *testing.T, p *probedDisk)) {
	synctest.Test(t, func(t *testing.T) {
		p := &probedDisk{mem: memdisk.New()}
		p.files = memdisk.NewFaulty(p.mem)
		p.createLog(t)
		reserve, err := disk.OpenReserve(p.files, "/data/reserve", 4*failoverBytes)
		require.NoError(t, err)
		p.probe = newDiskProbe(p.files, "/data", reserve)
		require.NoError(t, p.probe.watch(p))
		go func() { _ = p.probe.Run(t.Context(), zerolog.Nop(), func() { p.failures.Add(1) }) }()
		test(t, p)
	})
}

func TestDiskProbe_DetectsFailedAndStalledWrites(t *testing.T) {
	withProbedDisk(t, func(t *testing.T, p *probedDisk) {
		require.NoError(t, p.errAfter(disk.CheckInterval))
		p.files.FailAlways("log", syscall.EIO)
		require.ErrorIs(t, p.errAfter(disk.MaxIdle), syscall.EIO)
		require.EqualValues(t, 1, p.failures.Load())

		p.files.Heal("log")
		require.NoError(t, p.errAfter(disk.CheckInterval))
		require.EqualValues(t, 1, p.failures.Load())

		defer p.files.Stall("log")()
		require.ErrorContains(t, p.errAfter(disk.MaxIdle+3*time.Second), "write stalled for 3s")
	})
}

// A monitor whose directory was deleted would lose its state on the next restart.
func TestDiskProbe_DetectsRemovedDirectory(t *testing.T) {
	withProbedDisk(t, func(t *testing.T, p *probedDisk) {
		require.NoError(t, p.errAfter(disk.CheckInterval))
		require.NoError(t, p.mem.Rename("test", "/data", "/elsewhere"))
		p.createLog(t)
		require.ErrorIs(t, p.errAfter(disk.CheckInterval), disk.ErrGone)
	})
}

// The Raft log is already open, so a failover needs no new file descriptor.
func TestDiskProbe_IgnoresDescriptorExhaustion(t *testing.T) {
	withProbedDisk(t, func(t *testing.T, p *probedDisk) {
		p.files.FailAlways("disk check", syscall.EMFILE)
		p.files.FailAlways("disk reserve", syscall.EMFILE)
		require.NoError(t, p.errAfter(disk.CheckInterval))
		require.Zero(t, p.failures.Load())
	})
}

func TestDiskProbe_FailsOnceReserveIsTooSmall(t *testing.T) {
	for capacity, fails := range map[int64]bool{failoverBytes - 1: true, failoverBytes: false, failoverBytes + 1: false} {
		withProbedDisk(t, func(t *testing.T, p *probedDisk) {
			p.mem.SetCapacity(capacity)
			require.Equal(t, fails, disk.IsFull(p.errAfter(disk.CheckInterval)))
		})
	}
}
