package consensus

import (
	"testing"
	"time"

	"github.com/hashicorp/raft"
	"github.com/stretchr/testify/require"

	"understudy.example/monitor/witness"
)

func TestPreVote_BoundsWaitForWitness(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		_, m2 := startPairWithWitness(f)
		isGranted := func() bool {
			w, resp := m2.Store.witness(), new(raft.RequestPreVoteResponse)
			target := raftAddress(w.ID, w.Address)
			require.NoError(t, m2.Store.transport.RequestPreVote(raft.ServerID(w.ID), target, new(raft.RequestPreVoteRequest), resp))
			return resp.Granted
		}
		start := time.Now()
		require.False(t, isGranted(), "a follower cannot acquire the witness")
		require.Less(t, time.Since(start), witness.Timeout/2)

		f.bucket.locked(func() { f.bucket.unavailable = true })
		start = time.Now()
		require.False(t, isGranted())
		require.Equal(t, witness.PreVoteTimeout, time.Since(start))
	})
}
