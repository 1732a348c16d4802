package consensus

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/raft"
	"github.com/stretchr/testify/require"

	"understudy.example/pkg/testkit/memnet"
)

// The test uses the pipeline as Raft does when the follower has a higher term: it reads one rejection and then only
// sends.
func TestPipeline_SendTimesOutIfResponsesAreUnread(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := memnet.New(1)
		defer n.Close()
		a, b := serve(t, n, "a", "m1-a"), serve(t, n, "b", "m2-b")
		defer a.close()
		defer b.close()
		pipeline, err := a.transport.AppendEntriesPipeline("m2-b", raftAddress("m2-b", "b:80"))
		require.NoError(t, err)
		defer pipeline.Close()
		send := func() error {
			_, err := pipeline.AppendEntries(&raft.AppendEntriesRequest{Term: 1, PrevLogEntry: 1}, new(raft.AppendEntriesResponse))
			return err
		}
		reject := func() {
			rpc := <-b.transport.Consumer()
			rpc.Respond(&raft.AppendEntriesResponse{Term: 2}, nil)
		}
		require.NoError(t, send())
		reject()
		require.False(t, (<-pipeline.Consumer()).Response().Success)
		require.NoError(t, send())
		reject()
		start := time.Now()
		require.ErrorIs(t, send(), raft.ErrPipelineShutdown)
		require.Equal(t, pipelineTimeout, time.Since(start))
		reject() // The last message was written before its send blocked.
	})
}
