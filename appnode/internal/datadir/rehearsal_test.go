package datadir

import (
	"crypto/rand"
	"io/fs"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/sys/disk"
	"understudy.example/pkg/testkit/memdisk"
)

// openWithSegment opens the directory of [newPopulatedDisk] through fsys, and gives map 1 a file.
func openWithSegment(t *testing.T, fsys disk.FS) *Dir {
	d, err := Open(fsys, "/data", rand.Reader)
	require.NoError(t, err)
	require.NoError(t, disk.MakeDir(fsys, "test", d.MapDir(1)))
	require.NoError(t, disk.WriteFile(fsys, "test", d.MapDir(1)+"/segment", nil))
	return d
}

// denyingFS denies access to one path.
type denyingFS struct {
	disk.FS
	denied string
}

func (f *denyingFS) Access(op, name string) error {
	if name == f.denied {
		return fs.ErrPermission
	}
	return f.FS.Access(op, name)
}

func TestRehearse_ChecksAccessToEveryNeededPath(t *testing.T) {
	fsys := &denyingFS{FS: newPopulatedDisk(t)}
	d := openWithSegment(t, fsys)

	for _, fsys.denied = range []string{
		"/data", "/data/identity.json", "/data/accepted.json", "/data/maps", "/data/maps/1", "/data/maps/1/segment",
	} {
		require.ErrorIs(t, d.Rehearse(), fs.ErrPermission, fsys.denied)
	}

	fsys.denied = "/data/lost+found"
	require.NoError(t, fsys.Mkdir("test", fsys.denied, 0o700))
	require.NoError(t, d.Rehearse())
}

// A quota does not show in the free space, so only the operations themselves reveal it.
func TestRehearse_ReportsFailureOfEachStep(t *testing.T) {
	mem := newPopulatedDisk(t)
	fsys := memdisk.NewFaulty(mem)
	d := openWithSegment(t, fsys)
	used := mem.Used()

	require.NoError(t, d.Rehearse())
	steps := fsys.Calls(rehearsalOp)
	require.Equal(t, 5, steps, "create, sync, rename, sync the directory, remove")

	for step := 1; step <= steps; step++ {
		fsys.Fail(rehearsalOp, step, syscall.EDQUOT)
		require.True(t, disk.IsFull(d.Rehearse()), step)
		require.NoError(t, d.Rehearse(), step)
		require.Equal(t, used, mem.Used(), "a file was left behind")
	}
}

func TestRehearse_LeavesReplacedDirectoryAlone(t *testing.T) {
	mem := newPopulatedDisk(t)
	d := openWithSegment(t, mem)
	require.NoError(t, mem.Rename("test", "/data", "/elsewhere"))
	require.NoError(t, mem.Mkdir("test", "/data", 0o700))

	steps := mem.Steps()
	require.NoError(t, d.Rehearse())
	require.Equal(t, steps, mem.Steps())
}

func TestCheckFreeSpace_IgnoresReserve(t *testing.T) {
	mem := newPopulatedDisk(t)
	d := openWithSegment(t, mem)
	mem.SetCapacity(mem.Used() + 1000)

	require.NoError(t, d.CheckFreeSpace(1000))
	require.True(t, disk.IsFull(d.CheckFreeSpace(1001)))
}
