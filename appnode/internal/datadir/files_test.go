package datadir

import (
	"crypto/rand"
	"errors"
	"io/fs"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/disk"
)

// rootOwnedFS denies changes in all directories with a given name, as if root owned them.
type rootOwnedFS struct {
	disk.FS
	base string
}

func (f rootOwnedFS) Access(op, name string) error {
	if filepath.Base(name) == f.base {
		return fs.ErrPermission
	}
	return f.FS.Access(op, name)
}

func (f rootOwnedFS) Remove(op, name string) error {
	if filepath.Base(filepath.Dir(name)) == f.base {
		return fs.ErrPermission
	}
	return f.FS.Remove(op, name)
}

// Root has made a directory inside that of a map, which is then deleted or moves to other nodes.
func TestRemoveAll_LeavesForeignDirectory(t *testing.T) {
	for remains, remove := range map[string]func(*Dir) error{
		"/data/maps/1":        func(d *Dir) error { return errors.Join(d.SetDropped([]protocol.MapID{1}), d.Drop(1)) },
		"/data/aside/map-1-1": func(d *Dir) error { return d.Release(1, 9) },
	} {
		fsys := rootOwnedFS{newPopulatedDisk(t), "copy"}
		d := openWithSegment(t, fsys)
		require.NoError(t, disk.MakeDir(fsys, "test", d.MapDir(1)+"/copy"))
		require.NoError(t, disk.WriteFile(fsys, "test", d.MapDir(1)+"/copy/notes.txt", nil))

		require.NoError(t, remove(d))
		require.NotContains(t, d.Maps(), protocol.MapID(1))
		entries, err := fsys.ReadDir("test", remains)
		require.NoError(t, err)
		require.Len(t, entries, 1, "the map's own files must be gone")

		require.NoError(t, d.Close())
		_, err = Open(fsys, "/data", rand.Reader, "")
		require.NoError(t, err)
	}
}

func TestDrop_FailsIfOwnDataRemains(t *testing.T) {
	d := openWithSegment(t, rootOwnedFS{newPopulatedDisk(t), "1"})
	require.ErrorIs(t, d.Drop(1), fs.ErrPermission)
}
