package datadir

import (
	"crypto/rand"
	"io/fs"
	"path/filepath"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/sys/disk"
	"understudy.example/pkg/testkit/memdisk"
)

// openWithSegment opens the directory of [newPopulatedDisk] through fsys, and gives map 1 a file.
func openWithSegment(t *testing.T, fsys disk.FS) *Dir {
	d, err := Open(fsys, "/data", rand.Reader, "")
	require.NoError(t, err)
	require.NoError(t, disk.MakeDir(fsys, "test", d.MapDir(1)))
	require.NoError(t, disk.WriteFile(fsys, "test", d.MapDir(1)+"/segment", nil))
	return d
}

// isSegment stands for a journal whose only file is that of [openWithSegment].
func isSegment(name string) bool { return name == "segment" }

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

	for _, name := range []string{
		".", "lock", "reserve", "identity.json", "identity.json.tmp", "accepted.json", "accepted.json.tmp", "generation.json.tmp",
		"maps", "maps/1", "maps/1.failed", "maps/1/segment", "maps/1/clock.json", "maps/1/clock.json.tmp",
	} {
		t.Run(name, func(t *testing.T) {
			fsys.denied = filepath.Join("/data", name)
			require.ErrorIs(t, d.Rehearse(isSegment), fs.ErrPermission)
		})
	}
}

// Root has left a file or a directory that the node may not access, but would never use.
func TestRehearse_IgnoresForeignEntries(t *testing.T) {
	for _, name := range []string{
		"lost+found", "notes.txt", "notes.tmp", "accepted.json~", "maps/lost+found", "maps/1.bak",
		"maps/1/lost+found", "maps/1/notes.txt", "maps/1/notes.tmp", "maps/1/segment~", "maps/1/.clock.json.swp",
	} {
		t.Run(name, func(t *testing.T) {
			fsys := &denyingFS{FS: newPopulatedDisk(t)}
			d := openWithSegment(t, fsys)
			fsys.denied = filepath.Join("/data", name)

			require.NoError(t, disk.WriteFile(fsys, "test", fsys.denied, nil))
			require.NoError(t, d.Rehearse(isSegment), "file")

			require.NoError(t, fsys.Remove("test", fsys.denied))
			require.NoError(t, fsys.Mkdir("test", fsys.denied, 0o700))
			require.NoError(t, d.Rehearse(isSegment), "directory")
		})
	}
}

// A quota does not show in the free space, so only the operations themselves reveal it.
func TestRehearse_ReportsFailureOfEachStep(t *testing.T) {
	mem := newPopulatedDisk(t)
	fsys := memdisk.NewFaulty(mem)
	d := openWithSegment(t, fsys)
	used := mem.Used()

	require.NoError(t, d.Rehearse(isSegment))
	steps := fsys.Calls(rehearsalOp)
	require.Equal(t, 5, steps, "create, sync, rename, sync the directory, remove")

	for step := 1; step <= steps; step++ {
		fsys.Fail(rehearsalOp, step, syscall.EDQUOT)
		require.True(t, disk.IsFull(d.Rehearse(isSegment)), step)
		require.NoError(t, d.Rehearse(isSegment), step)
		require.Equal(t, used, mem.Used(), "a file was left behind")
	}
}

func TestRehearse_LeavesReplacedDirectoryAlone(t *testing.T) {
	mem := newPopulatedDisk(t)
	d := openWithSegment(t, mem)
	require.NoError(t, mem.Rename("test", "/data", "/elsewhere"))
	require.NoError(t, mem.Mkdir("test", "/data", 0o700))

	steps := mem.Steps()
	require.NoError(t, d.Rehearse(isSegment))
	require.Equal(t, steps, mem.Steps())
}

func TestCheckFreeSpace_IgnoresReserve(t *testing.T) {
	mem := newPopulatedDisk(t)
	d := openWithSegment(t, mem)
	mem.SetCapacity(mem.Used() + 1000)

	require.NoError(t, d.CheckFreeSpace(1000))
	require.True(t, disk.IsFull(d.CheckFreeSpace(1001)))
}
