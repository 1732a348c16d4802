package disk_test

import (
	"io/fs"
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/sys/disk"
)

func TestFS_ReportsAccessAndFreeSpace(t *testing.T) {
	forEachFS(t, func(t *testing.T, fsys disk.FS, dir string) {
		name := filepath.Join(dir, "file")
		require.ErrorIs(t, fsys.Access("test", name), fs.ErrNotExist)

		require.NoError(t, disk.WriteFile(fsys, "test", name, nil))
		require.NoError(t, fsys.Access("test", name))
		require.NoError(t, fsys.Access("test", dir))

		free, err := fsys.Available("test", dir)
		require.NoError(t, err)
		require.Positive(t, free)
	})
}

func TestAccess_NeedsEveryPermission(t *testing.T) {
	if os.Getuid() == 0 {
		t.Skip("root ignores permissions")
	}

	dir := t.TempDir()
	for _, mode := range []fs.FileMode{0o300, 0o500, 0o600} {
		require.NoError(t, os.Chmod(dir, mode))
		require.ErrorIs(t, disk.OS().Access("test", dir), fs.ErrPermission, mode)
	}
	require.NoError(t, os.Chmod(dir, 0o700))
}
