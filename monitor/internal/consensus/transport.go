package consensus

import (
	"context"
	"sync"
	"time"

	"github.com/hashicorp/raft"

	"understudy.example/pkg/sys/wake"
)

// paceEvery is the interval of the leader's heartbeats. They are sent at the same moments as
// the nodes' heartbeats, so that an idle monitor wakes up once for both. Raft itself would send
// one per follower every 30 to 60 ms, which was the largest cost of an idle monitor.
//
// A follower starts an election after 300 ms without a heartbeat, and a leader steps down after
// 250 ms without a majority. So each may stall for up to 150 ms.
const paceEvery = 100 * time.Millisecond

// maxBatch bounds the entries of one message, in bytes, if it has several. A message must arrive
// within rpcTimeout, also over a link of 5 Mbit/s. Otherwise a voter that was away would get the
// same long message again and again, and never catch up.
const maxBatch = 256 << 10

// paced is a transport that sends the heartbeats to all followers at the same time.
type paced struct {
	*raft.NetworkTransport
	ctx context.Context // ends with the link

	mu       sync.Mutex // guards closed
	closed   bool
	handling sync.WaitGroup // heartbeats that have arrived
}

// AppendEntries implements [raft.Transport]. It leaves out entries above maxBatch: Raft continues
// after the last one that args has then.
func (p *paced) AppendEntries(id raft.ServerID, target raft.ServerAddress, args *raft.AppendEntriesRequest, resp *raft.AppendEntriesResponse) error {
	if isHeartbeat(args) {
		p.await()
	}
	args.Entries = batchOf(args.Entries)
	return p.NetworkTransport.AppendEntries(id, target, args, resp)
}

// isHeartbeat returns true for an empty message, as Raft's own transport does.
func isHeartbeat(a *raft.AppendEntriesRequest) bool {
	return a.Term != 0 && a.PrevLogEntry == 0 && a.PrevLogTerm == 0 && len(a.Entries) == 0 && a.LeaderCommitIndex == 0
}

// await waits for the next multiple of paceEvery.
func (p *paced) await() {
	timer := time.NewTimer(wake.Until(paceEvery))
	defer timer.Stop()
	select {
	case <-timer.C:
	case <-p.ctx.Done():
	}
}

// batchOf returns the first entries with up to maxBatch bytes together, at least one.
func batchOf(entries []*raft.Log) []*raft.Log {
	size := 0
	for i, e := range entries {
		if size += len(e.Data); size > maxBatch && i > 0 {
			return entries[:i]
		}
	}
	return entries
}

// SetHeartbeatHandler implements [raft.Transport]. Heartbeats are handled in the goroutines of their
// connections, for which Raft's shutdown does not wait.
func (p *paced) SetHeartbeatHandler(handle func(raft.RPC)) {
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

// Close implements [raft.WithClose]. It returns when no heartbeat is handled any more: one of a new term
// is written to the log, and Raft panics if that is closed.
func (p *paced) Close() error {
	err := p.NetworkTransport.Close()
	p.mu.Lock()
	p.closed = true
	p.mu.Unlock()
	p.handling.Wait()
	return err
}
