package store

import (
	"slices"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/protocol"
)

// answer is the stored first answer to a transaction.
type answer struct {
	hash     uint64       // of the transaction, to detect another one with the same id
	seq      protocol.Seq // of the record
	revision kv.Revision
	refused  refusal
	outcome  *kv.Outcome // shared and immutable
}

// Bounds of the stored answers, in bytes as [kv.Outcome.Size] counts them. What does not fit is stored without
// the entries, or only as an outcome.
const (
	maxAnswer  = 1 << 20  // of one answer
	MaxAnswers = 64 << 20 // of all answers of a map
)

// wrote is the outcome of nearly all writes, shared to save memory.
var wrote = &kv.Outcome{Succeeded: true}

// newAnswer returns the answer to store for the record that m has applied last.
func newAnswer(e *effect, m *Map, outcome kv.Outcome) answer {
	a := answer{hash: e.hash, seq: m.position.Seq, revision: m.revision, refused: e.refused, outcome: wrote}
	if outcome.Succeeded && outcome.Ops == nil {
		return a
	}
	room := min(maxAnswer, MaxAnswers-m.ids.bytes)
	out := outcome // this one is kept
	if !e.id.OfSession() || int64(out.Size()) > room {
		out = withoutEntries(out)
	}
	if out.Ops != nil && int64(out.Size()) > room {
		out = kv.Outcome{Succeeded: out.Succeeded, Cut: true}
	}
	a.outcome = &out
	return a
}

// size returns what the outcome takes; 0 if it is the shared one.
func (a *answer) size() int64 {
	if a.outcome == wrote {
		return 0
	}
	return int64(a.outcome.Size())
}

func withoutEntries(o kv.Outcome) kv.Outcome {
	o.Ops = slices.Clone(o.Ops)
	for i := range o.Ops {
		r := &o.Ops[i]
		o.Cut = o.Cut || r.Entries != nil
		if r.Entries = nil; r.Txn != nil {
			r.Txn = new(withoutEntries(*r.Txn))
			o.Cut = o.Cut || r.Txn.Cut
		}
	}
	return o
}
