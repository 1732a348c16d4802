package disk_test

import (
	"context"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/sys/disk"
	"understudy.example/pkg/testkit/memdisk"
)

// probeFixture is a running probe that has completed its first write.
type probeFixture struct {
	*disk.Probe
	mem   *memdisk.Disk
	files *memdisk.Faulty // each probe write is one "write" operation
}

func withProbe(t *testing.T, test func(t *testing.T, p probeFixture)) {
	synctest.Test(t, func(t *testing.T) {
		p := probeFixture{mem: memdisk.New()}
		p.files = memdisk.NewFaulty(p.mem)
		require.NoError(t, disk.WriteFile(p.mem, "test", "/file", nil))
		p.Probe = disk.NewProbe(disk.ProbeOptions{
			FS: p.files, File: "/file",
			Ready: func() error { return nil },
			Write: func() error { return p.files.SyncDir("write", "/") },
		})
		go func() { _ = p.Run(t.Context(), func(error) error { return nil }) }()
		require.Equal(t, 1, p.writesAfter(disk.CheckInterval))
		test(t, p)
	})
}

// writesAfter advances time by d, and returns the total number of writes that the probe has started.
func (p probeFixture) writesAfter(d time.Duration) int {
	synctest.Sleep(d)
	return p.files.Calls("write")
}

func TestProbe_OnlyDiskFaultsAreFailures(t *testing.T) {
	withProbe(t, func(t *testing.T, p probeFixture) {
		failureAfter := func(err error) error {
			if err != nil {
				p.files.Fail("write", 1, err)
			}
			p.WriteNow()
			synctest.Wait()
			require.ErrorIs(t, p.Result(), err)
			return p.Failure()
		}
		for _, nonFault := range []error{syscall.ENOSPC, syscall.EDQUOT, syscall.EMFILE, syscall.ENFILE, disk.ErrGone} {
			require.NoError(t, failureAfter(nonFault))
			for _, fault := range []error{syscall.EROFS, syscall.EIO, syscall.EACCES} {
				require.ErrorIs(t, failureAfter(fault), fault)
				require.ErrorIs(t, failureAfter(nonFault), fault, "only a successful probe clears the failure")
				require.NoError(t, failureAfter(nil))
			}
		}
	})
}

func TestProbe_WritesOnlyWhenIdle(t *testing.T) {
	withProbe(t, func(t *testing.T, p probeFixture) {
		require.Equal(t, 1, p.writesAfter(disk.MaxIdle-disk.CheckInterval))
		require.Equal(t, 2, p.writesAfter(disk.CheckInterval))
		require.Equal(t, 2, p.writesAfter(disk.CheckInterval))
		p.RecordWrite(nil)
		require.Equal(t, 2, p.writesAfter(disk.MaxIdle-disk.CheckInterval))
		require.Equal(t, 3, p.writesAfter(disk.CheckInterval))
		p.WriteSoon()
		require.Equal(t, 3, p.writesAfter(0))
		require.Equal(t, 4, p.writesAfter(disk.CheckInterval))
	})
}

func TestProbe_DetectsReadOnlyWithoutWriting(t *testing.T) {
	withProbe(t, func(t *testing.T, p probeFixture) {
		p.mem.SetReadOnly(true)
		require.Equal(t, 1, p.writesAfter(disk.CheckInterval))
		require.ErrorIs(t, p.Failure(), syscall.EROFS)
		p.mem.SetReadOnly(false)
		require.Equal(t, 2, p.writesAfter(disk.CheckInterval))
		require.NoError(t, p.Failure())
	})
}

func TestProbe_FailedWriteTriggersOneRound(t *testing.T) {
	withProbe(t, func(t *testing.T, p probeFixture) {
		p.files.FailAlways("write", syscall.EIO)
		for range 3 {
			p.RecordWrite(syscall.EIO)
			require.Equal(t, 2, p.writesAfter(0))
			require.ErrorIs(t, p.Failure(), syscall.EIO)
		}
	})
}

func TestProbe_TestWaitsForWrite(t *testing.T) {
	withProbe(t, func(t *testing.T, p probeFixture) {
		time.Sleep(disk.CheckInterval / 2)
		for range 3 {
			require.NoError(t, p.Test(t.Context()))
			require.Equal(t, 2, p.writesAfter(0), "concurrent probes share a write")
		}
		time.Sleep(disk.CheckInterval)
		defer p.files.Stall("write")()
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		require.ErrorIs(t, p.Test(ctx), context.DeadlineExceeded)
		require.Equal(t, time.Second, p.StallDuration())
	})
}
