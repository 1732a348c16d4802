package disk_test

import (
	"os"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/sys/disk"
	"understudy.example/pkg/testkit/memdisk"
)

const (
	reserveSize    = 1 << 20
	otherFilesSize = 64 << 10 // bytes used by other files
)

// withFullDisks runs test on disks that are full except for the reserve.
func withFullDisks(t *testing.T, test func(t *testing.T, m *memdisk.Disk, r *disk.Reserve)) {
	for name, copyOnWrite := range map[string]bool{"in place": false, "copy on write": true} {
		t.Run(name, func(t *testing.T) {
			m := memdisk.New()
			if copyOnWrite {
				m.CopyOnWrite()
			}
			require.NoError(t, disk.WriteFile(m, "others", "/others", make([]byte, otherFilesSize)))
			require.NoError(t, disk.WriteFile(m, "write", "/small", []byte("old")))
			r, err := disk.OpenReserve(m, "/reserve", reserveSize)
			require.NoError(t, err)
			require.NoError(t, r.Fill())
			m.SetCapacity(m.Used())
			test(t, m, r)
		})
	}
}

func fileSize(t *testing.T, m disk.FS, name string) int64 {
	t.Helper()
	info, err := m.Stat("stat", name)
	require.NoError(t, err)
	return info.Size()
}

func TestReserve_AllowsSmallWriteOnFullDisk(t *testing.T) {
	withFullDisks(t, func(t *testing.T, m *memdisk.Disk, r *disk.Reserve) {
		write := func() error { return disk.WriteFile(m, "write", "/small", []byte("new")) }
		require.True(t, disk.IsFull(write()))
		for range 100 {
			require.NoError(t, r.Do(write))
		}
		require.GreaterOrEqual(t, fileSize(t, m, "/reserve"), int64(reserveSize-1024), "the reserve is refilled")
		require.True(t, disk.IsFull(write()))

		r, err := disk.OpenReserve(m.Kill(), "/reserve", reserveSize)
		require.NoError(t, err)
		require.True(t, r.Fill() == nil || disk.IsFull(r.Fill()))
	})
}

func TestReserve_PermanentWritesLeaveHalf(t *testing.T) {
	withFullDisks(t, func(t *testing.T, m *memdisk.Disk, r *disk.Reserve) {
		name := "/kept-"
		written := 0
		for err := error(nil); err == nil; written++ {
			require.Less(t, written, 100)
			name += "x"
			err = r.DoPermanent(50<<10, func() error { return disk.WriteFile(m, "keep", name, make([]byte, 50<<10)) })
		}
		require.Greater(t, written, 5)
		require.GreaterOrEqual(t, fileSize(t, m, "/reserve"), int64(reserveSize/2))
		require.NoError(t, r.Do(func() error { return disk.WriteFile(m, "write", "/small", []byte("new")) }))
	})
}

func TestReserve_RefillsWhenSpaceIsFreed(t *testing.T) {
	withFullDisks(t, func(t *testing.T, m *memdisk.Disk, r *disk.Reserve) {
		err := r.Do(func() error { return disk.WriteFile(m, "write", "/large", make([]byte, reserveSize-100)) })
		require.NoError(t, err)
		require.True(t, disk.IsFull(r.Fill()))
		require.Less(t, fileSize(t, m, "/reserve"), int64(1024))
		require.True(t, disk.IsFull(r.Do(func() error { return disk.WriteFile(m, "write", "/more", make([]byte, 2048)) })))
		m.SetCapacity(0)
		require.NoError(t, r.Fill())
		require.EqualValues(t, reserveSize, fileSize(t, m, "/reserve"))
	})
}

// A file system may have free space but no free inodes.
func TestReserve_ReleasesInode(t *testing.T) {
	m := memdisk.New()
	r, err := disk.OpenReserve(m, "/reserve", reserveSize)
	require.NoError(t, err)
	require.NoError(t, r.Fill())
	write := func() error {
		if _, err := m.Stat("stat", "/reserve"); err == nil {
			return syscall.ENOSPC
		}
		return nil
	}
	require.NoError(t, r.Do(write))
	require.EqualValues(t, reserveSize, fileSize(t, m, "/reserve"))
}

// An operator may delete the reserve to free disk space.
func TestReserve_RecreatedAfterDeletion(t *testing.T) {
	m := memdisk.New()
	r, err := disk.OpenReserve(m, "/reserve", reserveSize)
	require.NoError(t, err)
	require.NoError(t, r.Fill())
	require.NoError(t, m.Remove("remove", "/reserve"))
	require.ErrorIs(t, r.Do(func() error { return syscall.ENOSPC }), syscall.ENOSPC)
	require.EqualValues(t, reserveSize, fileSize(t, m, "/reserve"))
}

func TestReserve_UsedOnlyWhenDiskIsFull(t *testing.T) {
	f := memdisk.NewFaulty(memdisk.New())
	r, err := disk.OpenReserve(f, "/reserve", reserveSize)
	require.NoError(t, err)
	require.NoError(t, r.Fill())
	attempts := 0
	require.ErrorIs(t, r.Do(func() error { attempts++; return syscall.EIO }), syscall.EIO)
	require.Equal(t, 1, attempts)
	f.FailAlways("disk reserve truncate", syscall.EIO)
	require.ErrorIs(t, r.Do(func() error { return syscall.ENOSPC }), syscall.EIO)
	var nilReserve *disk.Reserve
	require.NoError(t, nilReserve.Fill())
	require.ErrorIs(t, nilReserve.Do(func() error { return syscall.ENOSPC }), syscall.ENOSPC)
	require.ErrorIs(t, nilReserve.DoPermanent(1, func() error { return os.ErrExist }), os.ErrExist)
}
