package consensus

import (
	"context"
	"sync"
	"time"

	"github.com/hashicorp/raft"

	"understudy.example/pkg/sys/wake"
)

// heartbeatInterval is the time between the leader's Raft heartbeats. They are aligned with the nodes' heartbeats, so
// that an idle monitor wakes once for both. By default Raft would send a heartbeat to each follower every 30 to 60 ms,
// which would dominate the cost of an idle monitor.
//
// A follower starts an election after 300 ms without a heartbeat, and a leader steps down after 250 ms without a
// quorum, so a monitor can stall for up to 150 ms without triggering either.
const heartbeatInterval = 100 * time.Millisecond

// maxBatchBytes limits the total entry size of an RPC that carries more than one entry. An RPC must complete within
// rpcTimeout even on a 5 Mbit/s link. Otherwise Raft would retry the same oversized RPC indefinitely, and a lagging
// voter would never catch up.
const maxBatchBytes = 256 << 10

// pacedTransport wraps Raft's network transport with four changes: it aligns the heartbeats to all followers, limits
// RPC size, waits in Close for heartbeat handlers to finish, and uses [boundedPipeline].
type pacedTransport struct {
	*raft.NetworkTransport
	ctx context.Context // canceled when the link is closed

	mu       sync.Mutex // guards closed and calls to handling.Add
	closed   bool
	handlers sync.WaitGroup // heartbeat handlers in progress
}

// AppendEntries implements [raft.Transport]. It delays heartbeats until the next tick and truncates args.Entries to
// maxBatchBytes. It must modify args in place, because Raft uses them to determine which entries the follower now has.
func (p *pacedTransport) AppendEntries(
	id raft.ServerID, target raft.ServerAddress, args *raft.AppendEntriesRequest, resp *raft.AppendEntriesResponse,
) error {
	if isHeartbeat(args) {
		p.awaitTick()
	}
	args.Entries = limitBatch(args.Entries)
	return p.NetworkTransport.AppendEntries(id, target, args, resp)
}

// isHeartbeat reports whether a is a heartbeat, using the same test as Raft's transport: only the term is set.
func isHeartbeat(a *raft.AppendEntriesRequest) bool {
	return a.Term != 0 && a.PrevLogEntry == 0 && a.PrevLogTerm == 0 && len(a.Entries) == 0 && a.LeaderCommitIndex == 0
}

// awaitTick blocks until the next wall-clock multiple of heartbeatInterval, or until the link is closed.
func (p *pacedTransport) awaitTick() { _ = wake.Sleep(p.ctx, wake.Until(heartbeatInterval)) }

// limitBatch returns the longest prefix of entries that fits in maxBatchBytes, but at least one entry.
func limitBatch(entries []*raft.Log) []*raft.Log {
	size := 0
	for i, e := range entries {
		size += len(e.Data)
		if size > maxBatchBytes && i > 0 {
			return entries[:i]
		}
	}
	return entries
}

// SetHeartbeatHandler implements [raft.Transport]. Raft handles a heartbeat on its connection's goroutine and does not
// wait for that goroutine on shutdown, so handlers are tracked here for Close.
func (p *pacedTransport) SetHeartbeatHandler(handle func(raft.RPC)) {
	p.NetworkTransport.SetHeartbeatHandler(func(rpc raft.RPC) {
		p.mu.Lock()
		if p.closed {
			p.mu.Unlock()
			return
		}
		p.handlers.Add(1)
		p.mu.Unlock()
		defer p.handlers.Done()
		handle(rpc)
	})
}

// Close implements [raft.WithClose]. It waits for all heartbeat handlers to return, because a heartbeat with a new term
// makes Raft write to the log, and Raft panics if the log has been closed.
func (p *pacedTransport) Close() error {
	err := p.NetworkTransport.Close()
	p.mu.Lock()
	p.closed = true
	p.mu.Unlock()
	p.handlers.Wait()
	return err
}
