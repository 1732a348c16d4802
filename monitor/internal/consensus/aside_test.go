package consensus

import (
	"os"
	"path/filepath"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

// A monitor that lost its log, or a snapshot that the log needs, becomes a new voter.
func TestWithoutItsLogItIsANewMonitor(t *testing.T) {
	for name, c := range map[string]struct {
		lost  []string
		isNew bool
	}{
		"nothing is lost":          {nil, false},
		"the log is lost":          {[]string{LogFile}, true},
		"the snapshots are lost":   {[]string{snapshotDir}, true},
		"the snapshots are old":    {[]string{"newest"}, true},
		"everything is lost":       {[]string{LogFile, snapshotDir}, true},
		"there was no snapshot":    {[]string{"none"}, false},
		"and its log is lost, too": {[]string{"none", LogFile}, true},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				dir := t.TempDir()
				r := openLeading(t, testOptions(dir))
				id, cluster := r.id(), r.State().Cluster
				_, err := r.Apply(t.Context(), note(1))
				require.NoError(t, err)
				if len(c.lost) == 0 || c.lost[0] != "none" {
					require.NoError(t, r.raft.Snapshot().Error())
					require.NoError(t, r.store.DeleteRange(1, 3)) // as after the log was truncated
				}
				require.NoError(t, r.Close())
				for _, file := range c.lost {
					if file == "newest" {
						require.NoError(t, os.RemoveAll(filepath.Join(dir, snapshotDir)))
						require.NoError(t, os.Mkdir(filepath.Join(dir, snapshotDir), 0o700))
					}
					require.NoError(t, os.RemoveAll(filepath.Join(dir, file)))
				}
				r = openLeading(t, testOptions(dir))
				defer func() { require.NoError(t, r.Close()) }()
				require.Equal(t, c.isNew, id != r.id())
				require.Equal(t, c.isNew, cluster != r.State().Cluster)
			})
		})
	}
}

// SetAside keeps the old data, also if it is called again.
func TestSetAside(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dir := t.TempDir()
		for range 2 {
			r := openLeading(t, testOptions(dir))
			require.NoError(t, r.Close())
			require.NoError(t, SetAside(dir))
			time.Sleep(time.Millisecond)
		}
		logs, err := filepath.Glob(filepath.Join(dir, asideDir, "*", LogFile))
		require.NoError(t, err)
		require.Len(t, logs, 2)
		left, err := os.ReadDir(dir)
		require.NoError(t, err)
		require.Len(t, left, 1)
	})
}
