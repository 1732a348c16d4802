package consensus

import (
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"
)

// A follower is up to date when its state includes the newest committed command.
// Entries without a command never reach the state.
func TestTheNewestCommandInTheLog(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dir := t.TempDir()
		r := openLeading(t, testOptions(dir))
		_, err := r.Apply(t.Context(), note(1))
		require.NoError(t, err)
		newest := r.raft.CommitIndex()
		require.NoError(t, r.raft.Barrier(0).Error())
		require.Greater(t, r.raft.CommitIndex(), newest)
		require.Equal(t, newest, r.lastCommand(r.raft.CommitIndex()))
		require.Equal(t, newest, r.machine.applied.Load())

		require.NoError(t, r.raft.Snapshot().Error())
		require.NoError(t, r.raft.Barrier(0).Error())
		require.Zero(t, r.lastCommand(r.raft.CommitIndex()), "the snapshot holds it")
		require.NoError(t, r.Close())

		r = openLeading(t, testOptions(dir))
		require.Zero(t, r.lastCommand(r.raft.CommitIndex()), "also after a restart")
		require.False(t, r.Informed(), "it leads")
		require.NoError(t, r.Close())
	})
}
