package consensus

import (
	"context"
	"sync"
	"time"

	"github.com/hashicorp/raft"

	"understudy.example/pkg/sys/wake"
)

// heartbeatInterval is the time between the leader's Raft heartbeats. They are sent at the same moments as the
// nodes' heartbeats, so that an idle monitor wakes up once for both. Raft itself would send one to each follower
// every 30 to 60 ms, which would be the largest cost of an idle monitor.
//
// A follower starts an election after 300 ms without a heartbeat, and a leader steps down after 250 ms without a
// majority. So a monitor may stall for up to 150 ms without causing either.
const heartbeatInterval = 100 * time.Millisecond

// maxBatchBytes bounds the entries of one message, unless it has only one. A message must arrive within rpcTimeout,
// even over a link of 5 Mbit/s. Otherwise Raft would send the same long message again and again to a voter that was
// away, and the voter would never catch up.
const maxBatchBytes = 256 << 10

// pacedTransport is Raft's network transport with four changes. It sends the heartbeats to all followers at the
// same moments, it bounds the size of a message, and its Close waits for heartbeats that are being handled.
// The fourth is [boundedPipeline].
type pacedTransport struct {
	*raft.NetworkTransport
	ctx context.Context // ends with the link

	mu       sync.Mutex // guards closed, and calls of handling.Add
	closed   bool
	handling sync.WaitGroup // counts the received heartbeats that Raft is handling
}

// AppendEntries implements [raft.Transport]. It delays a heartbeat until the next tick, and cuts args.Entries to
// maxBatchBytes. It must change the caller's args: Raft reads from them which entries the follower has now.
func (p *pacedTransport) AppendEntries(
	id raft.ServerID, target raft.ServerAddress, args *raft.AppendEntriesRequest, resp *raft.AppendEntriesResponse,
) error {
	if isHeartbeat(args) {
		p.awaitTick()
	}
	args.Entries = limitBatch(args.Entries)
	return p.NetworkTransport.AppendEntries(id, target, args, resp)
}

// isHeartbeat recognizes a heartbeat as Raft's own transport does: it has a term and nothing else.
func isHeartbeat(a *raft.AppendEntriesRequest) bool {
	return a.Term != 0 && a.PrevLogEntry == 0 && a.PrevLogTerm == 0 && len(a.Entries) == 0 && a.LeaderCommitIndex == 0
}

// awaitTick waits for the next multiple of heartbeatInterval on the wall clock, or until the link is closed.
func (p *pacedTransport) awaitTick() {
	timer := time.NewTimer(wake.Until(heartbeatInterval))
	defer timer.Stop()
	select {
	case <-timer.C:
	case <-p.ctx.Done():
	}
}

// limitBatch returns the first entries that fit into maxBatchBytes, and at least one.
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

// SetHeartbeatHandler implements [raft.Transport]. Raft handles a heartbeat in the goroutine of its connection, and
// does not wait for that goroutine when it shuts down. So the handler is counted here, for Close.
func (p *pacedTransport) SetHeartbeatHandler(handle func(raft.RPC)) {
	p.NetworkTransport.SetHeartbeatHandler(func(rpc raft.RPC) {
		p.mu.Lock()
		if p.closed {
			p.mu.Unlock()
			return
		}
		p.handling.Add(1)
		p.mu.Unlock()
		defer p.handling.Done()
		handle(rpc)
	})
}

// Close implements [raft.WithClose]. It returns only after the last heartbeat has been handled. A heartbeat of a
// new term makes Raft write to the log, and Raft panics if the log is closed by then.
func (p *pacedTransport) Close() error {
	err := p.NetworkTransport.Close()
	p.mu.Lock()
	p.closed = true
	p.mu.Unlock()
	p.handling.Wait()
	return err
}
