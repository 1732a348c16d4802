package journal

import (
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/sys/disk"
)

func TestUsesName_MatchesOnlyOwnEntries(t *testing.T) {
	segment := segmentName(1, 2)
	for _, name := range []string{segment, segment + ".tmp", "snapshot", "snapshot.tmp", "cut", "cut.tmp", "aside"} {
		require.True(t, UsesName(name), name)
	}
	for _, name := range []string{
		segment + "~", segment + ".bak", "segment-1-2", "snapshot.old", "snapshot.tmp.tmp", "aside.tmp", "notes.tmp", "lost+found",
	} {
		require.False(t, UsesName(name), name)
	}
}

// A foreign file may be impossible to remove, so an attempt could keep the journal from opening.
func TestOpen_RemovesOnlyOwnTemporaryFiles(t *testing.T) {
	own := []string{"snapshot.tmp", "cut.tmp", segmentName(1, 9) + ".tmp"}
	files := map[string][]byte{"notes.tmp": nil}
	for _, name := range own {
		files[name] = nil
	}

	fs := diskWithFiles(t, files)
	copies := filepath.Join(testDir, "copies.tmp")
	require.NoError(t, disk.MakeDir(fs, "test", copies))
	require.NoError(t, disk.WriteFile(fs, "test", filepath.Join(copies, "snapshot"), nil))

	j, _ := reopen(t, fs)
	require.NoError(t, j.Close())

	remaining := readFiles(t, fs)
	require.Contains(t, remaining, "notes.tmp")
	for _, name := range own {
		require.NotContains(t, remaining, name)
	}
}
