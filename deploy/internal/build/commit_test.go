package build

import (
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/testkit/testsize"
)

func TestFindCommit_RequiresCommitOnlyInFullClone(t *testing.T) {
	testsize.FullOnly(t)
	if _, err := exec.LookPath("git"); err != nil && os.Getenv("CI") != "true" {
		t.Skip("git is not installed")
	}
	t.Setenv("GIT_CONFIG_GLOBAL", os.DevNull)
	ctx, full, shallow := t.Context(), t.TempDir(), t.TempDir()
	git := func(args ...string) string {
		text, err := output(ctx, full,
			append([]string{
				"git", "-c", "user.name=test", "-c", "user.email=test@localhost", "-c", "maintenance.auto=false",
			}, args...)...)
		require.NoError(t, err)
		return text
	}
	git("init")
	git("commit", "--allow-empty", "-m", "first")
	first := git("rev-parse", "HEAD")
	git("commit", "--allow-empty", "-m", "second")
	git("clone", "--depth=1", "file://"+full, shallow)

	require.NoError(t, findCommit(ctx, full, first))
	require.ErrorContains(t, findCommit(ctx, full, strings.Repeat("1", 40)), "was not found in this repository")
	require.ErrorContains(t, findCommit(ctx, full, "HEAD"), "use all 40 hex digits")
	require.ErrorIs(t, findCommit(ctx, shallow, first), ErrNoHistory)
	require.ErrorIs(t, findCommit(ctx, t.TempDir(), first), ErrNoHistory)
}

func TestAcquireSourceDir_ReturnsSameEmptyDirectory(t *testing.T) {
	t.Setenv("HOME", t.TempDir())
	t.Setenv("XDG_CACHE_HOME", "")

	first, release, err := acquireSourceDir("abc")
	require.NoError(t, err)
	release()
	require.NoDirExists(t, first)

	leftover := filepath.Join(first, "leftover")
	require.NoError(t, os.MkdirAll(leftover, 0o755))

	second, release, err := acquireSourceDir("abc")
	require.NoError(t, err)
	defer release()
	require.Equal(t, first, second)
	require.DirExists(t, second)
	require.NoDirExists(t, leftover)
}
