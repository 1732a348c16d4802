package safepath

import (
	"fmt"
	"io/fs"
	"os"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"
)

// enterTree changes to a directory with the files private/file and dir/sub/file. dir has the given mode.
func enterTree(t *testing.T, mode fs.FileMode) {
	t.Chdir(t.TempDir())
	for dir, text := range map[string]string{"private": "secret", "dir/sub": "public"} {
		require.NoError(t, os.MkdirAll(dir, 0o700))
		require.NoError(t, os.WriteFile(dir+"/file", []byte(text), 0o600))
	}
	require.NoError(t, os.Chmod("dir", mode))
}

func plantLinks(t *testing.T) {
	require.NoError(t, os.Symlink("../private/file", "dir/link"))
	require.NoError(t, os.Symlink("../private", "dir/parent"))
	require.NoError(t, os.Symlink("../dir/link", "private/chain"))
	require.NoError(t, os.Link("private/file", "dir/hard"))
}

func TestReadFile_FollowsOnlyTrustedLinks(t *testing.T) {
	for _, c := range []struct {
		mode           fs.FileMode
		symbolic, hard error
	}{
		{0o755, nil, nil},
		{0o777, ErrUnsafe, ErrUnsafe},
		{0o777 | fs.ModeSticky, nil, ErrUnsafe},
	} {
		enterTree(t, c.mode)
		plantLinks(t)

		for name, want := range map[string]error{
			"dir/link": c.symbolic, "dir/parent/file": c.symbolic, "private/chain": c.symbolic,
			"dir/parent/../private//file": c.symbolic, "dir/hard": c.hard,
		} {
			text, err := ReadFile(name)
			require.ErrorIs(t, err, want, "%s in %v", name, c.mode)
			require.Equal(t, want == nil, string(text) == "secret")
		}
	}
}

func TestReadFile_DistrustsOwnerAndGroupAsRoot(t *testing.T) {
	enterTree(t, 0o755)
	plantLinks(t)
	if os.Geteuid() != 0 || os.Chown("dir", 1, 0) != nil {
		t.Skip("needs root")
	}
	reads := func(name string, want error) {
		t.Helper()
		_, err := ReadFile(name)
		require.ErrorIs(t, err, want)
	}
	reads("dir/link", ErrUnsafe)
	reads("dir/hard", ErrUnsafe)

	// Tools such as rsnapshot link an account's own files.
	require.NoError(t, os.Chown("dir/hard", 1, 0))
	reads("dir/hard", nil)

	require.NoError(t, os.Chown("dir", 0, 0))
	require.NoError(t, os.Chmod("dir", 0o775))
	reads("dir/link", ErrUnsafe)

	require.NoError(t, os.Chmod("dir", 0o777|fs.ModeSticky))
	require.NoError(t, os.Lchown("dir/link", 1, 0))
	reads("dir/link", ErrUnsafe)
}

func TestReadFile_NeverHangs(t *testing.T) {
	enterTree(t, 0o777)
	require.NoError(t, unix.Mkfifo("dir/pipe", 0o600))
	require.NoError(t, os.Symlink("loop", "private/loop"))

	for name, want := range map[string]error{
		"dir/pipe": ErrUnsafe, "dir/pipe/file": unix.ENOTDIR, "private/loop": unix.ELOOP,
		"dir/missing": fs.ErrNotExist, "missing/file": fs.ErrNotExist, "": fs.ErrNotExist,
	} {
		_, err := ReadFile(name)
		require.ErrorIs(t, err, want, name)
	}
}

func TestReadFile_ReadsShellSubstitution(t *testing.T) {
	r, w, err := os.Pipe()
	require.NoError(t, err)
	defer r.Close()
	_, err = w.WriteString("key")
	require.NoError(t, err)
	require.NoError(t, w.Close())

	text, err := ReadFile(fmt.Sprint("/dev/fd/", r.Fd()))
	require.NoError(t, err)
	require.Equal(t, "key", string(text))
}

func TestReadFile_LimitsSize(t *testing.T) {
	enterTree(t, 0o700)
	for _, size := range []int64{MaxReadBytes - 1, MaxReadBytes, MaxReadBytes + 1} {
		require.NoError(t, os.Truncate("private/file", size))
		_, err := ReadFile("private/file")
		require.Equal(t, size > MaxReadBytes, err != nil)
	}
}

func TestOpenParent_ResistsSwappedDirectory(t *testing.T) {
	enterTree(t, 0o777)
	require.NoError(t, os.Symlink("../private", "dir/link"))

	var isDone atomic.Bool
	var attacker sync.WaitGroup
	attacker.Go(func() {
		for !isDone.Load() {
			for _, name := range []string{"dir/sub", "dir/link"} {
				_ = os.Rename(name, "dir/target")
				_ = os.Rename("dir/target", name)
			}
		}
	})
	defer attacker.Wait()
	defer isDone.Store(true)

	for range 3000 {
		text, _ := ReadFile("dir/target/file")
		require.NotEqual(t, "secret", string(text))

		if dir, base, err := OpenParent("dir/target/file"); err == nil {
			text, _ := dir.ReadFile(base)
			require.NoError(t, dir.Close())
			require.Equal(t, "public", string(text))
		}
	}
}
