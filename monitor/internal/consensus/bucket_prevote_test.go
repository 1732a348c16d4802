package consensus

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol/vote"
)

func TestAPreVoteWaitsForTheBucketUntilTheNextOne(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		_, m2 := twoAndBucket(f)
		began := time.Now()
		require.False(t, m2.Store.bucket().preVote(t.Context()), "a follower could not take")
		require.Less(t, time.Since(began), vote.Timeout/2)

		f.bucket.change(func() { f.bucket.isAway = true })
		began = time.Now()
		require.False(t, m2.Store.bucket().preVote(t.Context()))
		require.Equal(t, 2*vote.Timeout, time.Since(began))
	})
}
