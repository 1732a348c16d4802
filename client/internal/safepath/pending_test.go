package safepath

import (
	"io/fs"
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
)

// pendingIn returns a pending file with the given text, which is to become dir/sub/BASE.
func pendingIn(t *testing.T, base, text string) *PendingFile {
	t.Helper()
	dir, err := OpenDir("dir/sub")
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, dir.Close()) })

	f, err := NewPendingFile(dir, base)
	require.NoError(t, err)
	_, err = f.WriteString(text)
	require.NoError(t, err)
	return f
}

// requireFiles checks the names and contents of all files in dir, including hidden ones.
func requireFiles(t *testing.T, dir string, want map[string]string) {
	t.Helper()
	entries, err := os.ReadDir(dir)
	require.NoError(t, err)

	got := map[string]string{}
	for _, e := range entries {
		text, err := os.ReadFile(filepath.Join(dir, e.Name()))
		require.NoError(t, err)
		got[e.Name()] = string(text)
	}
	require.Equal(t, want, got)
}

func TestPendingFile_CreatesOnlyOnce(t *testing.T) {
	enterTree(t, 0o700)
	first, second := pendingIn(t, "new", "first"), pendingIn(t, "new", "second")

	require.NoError(t, first.Create())
	require.ErrorIs(t, second.Create(), fs.ErrExist)
	require.NoError(t, first.Cleanup())
	require.NoError(t, second.Cleanup())
	requireFiles(t, "dir/sub", map[string]string{"file": "public", "new": "first"})

	info, err := os.Stat("dir/sub/new")
	require.NoError(t, err)
	require.Equal(t, fs.FileMode(0o600), info.Mode())
}

func TestPendingFile_DoesNotFollowLinks(t *testing.T) {
	enterTree(t, 0o700)
	f := pendingIn(t, "link", "new")

	// Both the final name and the directory become links while the file is pending.
	require.NoError(t, os.Symlink("../../private/file", "dir/sub/link"))
	require.NoError(t, os.Rename("dir/sub", "dir/moved"))
	require.NoError(t, os.Symlink("../private", "dir/sub"))

	require.ErrorIs(t, f.Create(), fs.ErrExist)
	require.NoError(t, f.Replace())
	requireFiles(t, "dir/moved", map[string]string{"file": "public", "link": "new"})
	requireFiles(t, "private", map[string]string{"file": "secret"})
}
