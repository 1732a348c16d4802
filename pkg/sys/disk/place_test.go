package disk

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestAFileThatHasLostItsName(t *testing.T) {
	for name, change := range map[string]func(dir, file string) error{
		"deleted":                func(_, file string) error { return os.Remove(file) },
		"renamed":                func(_, file string) error { return os.Rename(file, file+"2") },
		"directory deleted":      func(dir, _ string) error { return os.RemoveAll(dir) },
		"directory renamed":      func(dir, _ string) error { return os.Rename(dir, dir+"2") },
		"a file in place of it":  func(dir, _ string) error { return os.Rename(dir, dir+"2") },
		"another in place of it": func(_, file string) error { return os.Rename(file+".other", file) },
	} {
		t.Run(name, func(t *testing.T) {
			dir := filepath.Join(t.TempDir(), "data")
			file := filepath.Join(dir, "file")
			require.NoError(t, os.Mkdir(dir, 0o700))
			require.NoError(t, os.WriteFile(file+".other", nil, 0o600))
			f, err := OS().OpenFile("", file, os.O_CREATE|os.O_RDWR, 0o600)
			require.NoError(t, err)
			defer func() { require.NoError(t, f.Close()) }()
			info, err := f.Stat()
			require.NoError(t, err)
			_, err = f.Write([]byte("more"))
			require.NoError(t, err)
			require.NoError(t, CheckPlace(OS(), "", file, info))

			require.NoError(t, change(dir, file))
			if name == "a file in place of it" {
				require.NoError(t, os.WriteFile(dir, nil, 0o600))
			}
			require.ErrorIs(t, CheckPlace(OS(), "", file, info), ErrGone)
		})
	}
}
