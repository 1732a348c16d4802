package journal

import (
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/sys/disk"
	"understudy.example/pkg/testkit/memdisk"
)

// The journal replaces and removes its files all the time. Only a file that others remove counts.
func TestAJournalWhoseFileIsGone(t *testing.T) {
	fs := memdisk.New()
	j, _ := reopen(t, fs)
	stop, checked := make(chan struct{}), make(chan error)
	go func() {
		for {
			select {
			case <-stop:
				checked <- nil
				return
			default:
			}
			if err := j.CheckPlace(); err != nil {
				checked <- err
				return
			}
		}
	}()
	for range 100 {
		write(t, j, 1, 9, 9, 9)
		require.NoError(t, j.WriteSnapshot(meta(j.Last()), writeState(j.Last())))
		require.NoError(t, j.Trim(j.Last().Seq))
	}
	close(stop)
	require.NoError(t, <-checked)

	s := j.writtenTo()
	require.NoError(t, fs.Remove("", filepath.Join(testDir, segmentName(s.header.generation, s.header.index))))
	require.ErrorIs(t, j.CheckPlace(), disk.ErrGone)
	require.NoError(t, j.Close())
	require.NoError(t, j.CheckPlace(), "a closed journal may be deleted")
}
