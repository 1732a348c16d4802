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

// probed is a running probe that has made its first write.
type probed struct {
	*disk.Probe
	mem   *memdisk.Disk
	files *memdisk.Faulty // each write is one call of the operation "write"
}

func withProbe(t *testing.T, test func(t *testing.T, p probed)) {
	synctest.Test(t, func(t *testing.T) {
		p := probed{mem: memdisk.New()}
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

// writesAfter lets time pass, and returns how many writes the probe has begun since its start.
func (p probed) writesAfter(d time.Duration) int {
	time.Sleep(d)
	synctest.Wait()
	return p.files.Calls("write")
}

func TestOnlyAFaultOfTheDiskCountsAsItsFailure(t *testing.T) {
	withProbe(t, func(t *testing.T, p probed) {
		after := func(err error) error {
			if err != nil {
				p.files.Fail("write", 1, err)
			}
			p.WriteNow()
			synctest.Wait()
			require.ErrorIs(t, p.Result(), err)
			return p.Failure()
		}
		for _, other := range []error{syscall.ENOSPC, syscall.EDQUOT, syscall.EMFILE, syscall.ENFILE, disk.ErrGone} {
			require.NoError(t, after(other))
			for _, fault := range []error{syscall.EROFS, syscall.EIO, syscall.EACCES} {
				require.ErrorIs(t, after(fault), fault)
				require.ErrorIs(t, after(other), fault, "only a good probe clears it")
				require.NoError(t, after(nil))
			}
		}
	})
}

func TestAProbeWritesOnlyAfterAQuietTime(t *testing.T) {
	withProbe(t, func(t *testing.T, p probed) {
		require.Equal(t, 1, p.writesAfter(disk.MaxIdle-disk.CheckInterval))
		require.Equal(t, 2, p.writesAfter(disk.CheckInterval))
		require.Equal(t, 2, p.writesAfter(disk.CheckInterval))
		p.NoteWrite(nil)
		require.Equal(t, 2, p.writesAfter(disk.MaxIdle-disk.CheckInterval))
		require.Equal(t, 3, p.writesAfter(disk.CheckInterval))
		p.WriteSoon()
		require.Equal(t, 3, p.writesAfter(0))
		require.Equal(t, 4, p.writesAfter(disk.CheckInterval))
	})
}

func TestAReadOnlyFileSystemIsNoticedWithoutAWrite(t *testing.T) {
	withProbe(t, func(t *testing.T, p probed) {
		p.mem.SetReadOnly(true)
		require.Equal(t, 1, p.writesAfter(disk.CheckInterval))
		require.ErrorIs(t, p.Failure(), syscall.EROFS)
		p.mem.SetReadOnly(false)
		require.Equal(t, 2, p.writesAfter(disk.CheckInterval))
		require.NoError(t, p.Failure())
	})
}

func TestAFailedWriteOfTheProcessStartsOneRound(t *testing.T) {
	withProbe(t, func(t *testing.T, p probed) {
		p.files.FailAlways("write", syscall.EIO)
		for range 3 {
			p.NoteWrite(syscall.EIO)
			require.Equal(t, 2, p.writesAfter(0))
			require.ErrorIs(t, p.Failure(), syscall.EIO)
		}
	})
}

func TestATestWaitsForAWrite(t *testing.T) {
	withProbe(t, func(t *testing.T, p probed) {
		time.Sleep(disk.CheckInterval / 2)
		for range 3 {
			require.NoError(t, p.Test(t.Context()))
			require.Equal(t, 2, p.writesAfter(0), "tests that come together share a write")
		}
		time.Sleep(disk.CheckInterval)
		defer p.files.Stall("write")()
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		require.ErrorIs(t, p.Test(ctx), context.DeadlineExceeded)
		require.Equal(t, time.Second, p.Waiting())
	})
}
