package archive

import (
	"io"
	"os"
	"path/filepath"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/client/internal/safepath"
	"understudy.example/client/operations/backup"
)

func TestWriteFile_KeepsPreviousBackupOnFullDisk(t *testing.T) {
	dir := t.TempDir()
	file := filepath.Join(dir, "backup")
	require.NoError(t, os.WriteFile(file, []byte("earlier"), 0o600))
	err := WriteFile(file, func(w io.Writer) error {
		_, _ = io.WriteString(w, "half")
		return syscall.ENOSPC
	})
	require.ErrorContains(t, err, "free disk space")
	text, err := os.ReadFile(file)
	require.NoError(t, err)
	require.Equal(t, "earlier", string(text))
	left, err := os.ReadDir(dir)
	require.NoError(t, err)
	require.Len(t, left, 1)
	require.ErrorContains(t, WriteFile(dir, nil), "not a regular file")
}

func TestWriteFile_KeepsPreviousBackupIfIncomplete(t *testing.T) {
	file := filepath.Join(t.TempDir(), "backup")
	for _, c := range []struct{ text, in string }{{"first", file}, {"second", file + ".incomplete"}} {
		err := WriteFile(file, func(w io.Writer) error {
			_, _ = io.WriteString(w, c.text)
			return backup.ErrIncomplete
		})
		require.ErrorContains(t, err, "partial backup written to "+c.in+")")
		for name, want := range map[string]string{file: "first", c.in: c.text} {
			text, err := os.ReadFile(name)
			require.NoError(t, err)
			require.Equal(t, want, string(text))
		}
	}
}

// An account that can write the parent of the backups' directory has replaced that with a link.
func TestDirectory_RejectsPlantedLink(t *testing.T) {
	private, shared := t.TempDir(), t.TempDir()
	require.NoError(t, os.WriteFile(private+"/file", []byte("precious"), 0o600))
	require.NoError(t, os.Chmod(shared, 0o777))
	require.NoError(t, os.Symlink(private, shared+"/backups"))
	d := directory(shared + "/backups")

	_, _, err := d.open(t.Context(), "file")
	require.ErrorIs(t, err, safepath.ErrUnsafe)
	require.ErrorIs(t, d.list(t.Context(), func(string, int64) {}), safepath.ErrUnsafe)
	require.ErrorIs(t, d.create(t.Context(), "file", func(io.Writer) error { return nil }), safepath.ErrUnsafe)
	require.ErrorIs(t, d.rename(t.Context(), "file", "other"), safepath.ErrUnsafe)
	require.ErrorIs(t, d.remove(t.Context(), "file"), safepath.ErrUnsafe)
}
