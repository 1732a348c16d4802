package consensus

import (
	"time"

	"github.com/hashicorp/raft"
)

// pipelineTimeout bounds a send on a pipeline. It writes its message, and then waits for the answer to the previous one.
const pipelineTimeout = 2 * rpcTimeout

// boundedPipeline is Raft's pipeline to a follower, with a bound on each send.
//
// Raft stops reading a pipeline's answers after the first that is no success, but may still send on it. Such a send waits
// until an earlier answer has been read, which never happens. The leader would then send that follower only heartbeats,
// so it would neither get entries nor start an election. Raft's shutdown would never end either.
type boundedPipeline struct{ raft.AppendPipeline }

// AppendEntriesPipeline implements [raft.Transport].
func (p *pacedTransport) AppendEntriesPipeline(id raft.ServerID, target raft.ServerAddress) (raft.AppendPipeline, error) {
	pipeline, err := p.NetworkTransport.AppendEntriesPipeline(id, target)
	if err != nil {
		return nil, err
	}
	return boundedPipeline{pipeline}, nil
}

// AppendEntries implements [raft.AppendPipeline]. After pipelineTimeout it closes the pipeline, and fails. Raft then sends
// single messages, until one succeeds.
func (b boundedPipeline) AppendEntries(
	args *raft.AppendEntriesRequest, resp *raft.AppendEntriesResponse,
) (raft.AppendFuture, error) {
	defer time.AfterFunc(pipelineTimeout, func() { _ = b.Close() }).Stop() // Close never fails, and may be repeated.
	return b.AppendPipeline.AppendEntries(args, resp)
}
