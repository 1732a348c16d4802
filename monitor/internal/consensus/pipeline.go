package consensus

import (
	"time"

	"github.com/hashicorp/raft"
)

// pipelineTimeout bounds a pipelined send, which writes its message and then waits for the previous response.
const pipelineTimeout = 2 * rpcTimeout

// boundedPipeline adds a per-send timeout to Raft's replication pipeline.
//
// Raft stops consuming a pipeline's responses after the first unsuccessful response, but may still send on it. That
// send blocks until an earlier response is consumed, which never happens. The follower would then receive only
// heartbeats, so it would neither get entries nor start an election. Raft's shutdown would also hang.
type boundedPipeline struct{ raft.AppendPipeline }

// AppendEntriesPipeline implements [raft.Transport].
func (p *pacedTransport) AppendEntriesPipeline(id raft.ServerID, target raft.ServerAddress) (raft.AppendPipeline, error) {
	pipeline, err := p.NetworkTransport.AppendEntriesPipeline(id, target)
	if err != nil {
		return nil, err
	}
	return boundedPipeline{pipeline}, nil
}

// AppendEntries implements [raft.AppendPipeline]. After pipelineTimeout it closes the pipeline and fails. Raft then
// falls back to individual RPCs until one succeeds.
func (b boundedPipeline) AppendEntries(
	args *raft.AppendEntriesRequest, resp *raft.AppendEntriesResponse,
) (raft.AppendFuture, error) {
	defer time.AfterFunc(pipelineTimeout, func() { _ = b.Close() }).Stop() // Close is idempotent and never fails.
	return b.AppendPipeline.AppendEntries(args, resp)
}
