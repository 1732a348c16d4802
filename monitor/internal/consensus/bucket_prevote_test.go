package consensus

import (
	"testing"
	"time"

	"github.com/hashicorp/raft"
	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol/witness"
)

func TestAPreVoteWaitsForTheBucketUntilTheNextOne(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		_, m2 := twoAndBucket(f)
		isGranted := func() bool {
			b, resp := m2.Store.bucket(), new(raft.RequestPreVoteResponse)
			target := raftAddress(b.ID, b.Address)
			require.NoError(t, m2.Store.transport.RequestPreVote(raft.ServerID(b.ID), target, new(raft.RequestPreVoteRequest), resp))
			return resp.Granted
		}
		start := time.Now()
		require.False(t, isGranted(), "a follower could not take")
		require.Less(t, time.Since(start), witness.Timeout/2)

		f.bucket.change(func() { f.bucket.isAway = true })
		start = time.Now()
		require.False(t, isGranted())
		require.Equal(t, witness.PreVoteTimeout, time.Since(start))
	})
}
