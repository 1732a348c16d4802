package replica

import (
	"fmt"

	"understudy.example/appnode/internal/journal"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/store"
)

// judged is the result of a transaction on the newest state.
type judged struct {
	w        *write
	err      error // why it is refused
	outcome  kv.Outcome
	revision kv.Revision
	wrote    bool // it has changed the map, now or when it came first
	repeated bool // it was answered before
}

// judge carries out transactions one after the other on the newest state. It encodes their
// records after buf, which has the journal's headroom. A record can be much larger than its request, so
// judge ends early when the batch is full, and returns the rest of the writes.
func (g *ownEpoch) judge(writes []*write, buf []byte) (b *batch, rest []*write, err error) {
	core := g.core.lock()
	commit := g.records.shown(core)
	core.unlock()
	pos := protocol.Position{Epoch: g.epoch, Seq: g.newest.Position().Seq}
	b = &batch{writes: make([]judged, 0, len(writes))}
	b.chunk.first = pos.Seq + 1
	g.newest.KeepDeletions(g.opts.Siblings.deletions())
	var payload []byte
	now := g.clock.mapTime()
	for i, w := range writes {
		if len(buf) > journal.MarkSize+maxBatch {
			rest = writes[i:]
			break
		}
		next := protocol.Position{Epoch: g.epoch, Seq: pos.Seq + 1}
		if op := &w.txn.Then; w.own && (*op)[0].Kind == kv.OpRevoke && !g.endLease((*op)[0].Lease, next.Seq) {
			continue // it was renewed meanwhile
		}
		var v store.Verdict
		var err error
		v, payload, err = g.newest.Execute(w.txn, next, now, payload[:0])
		if err != nil {
			return nil, nil, fmt.Errorf("carry out an accepted transaction: %w", err)
		}
		if v.Recorded {
			pos = next
			kind := journal.Txn
			if v.Large {
				kind = journal.LargeTxn
			}
			buf = journal.AppendRecord(buf, &journal.Record{Map: g.opts.Map, Epoch: pos.Epoch, Seq: pos.Seq, Commit: commit, Kind: kind, Payload: payload})
		}
		g.noteLeases(&v.Applied, next.Seq)
		b.granted = append(b.granted, v.Granted...)
		if v.Repeated {
			g.opts.Metrics.repeats.Inc()
		}
		b.writes = append(b.writes, judged{w: w, err: v.Err, outcome: v.Outcome, revision: v.Revision, wrote: v.Wrote(), repeated: v.Repeated})
	}
	b.chunk.last = pos.Seq
	if len(buf) > journal.MarkSize {
		b.state, b.buf, b.chunk.data = g.newest.View(), buf, buf[journal.MarkSize:]
	}
	return b, rest, nil
}
