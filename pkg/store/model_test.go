package store

import (
	"bytes"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
)

// mapModel is a simple model of transactions.
type mapModel struct {
	entries  map[string]kv.Entry
	revision kv.Revision
}

func within(entries map[string]kv.Entry, key, end string) (found []*kv.Entry) {
	for _, k := range slices.Sorted(maps.Keys(entries)) {
		if kv.Covers(key, end, k) {
			found = append(found, new(entries[k]))
		}
	}
	return found
}

// execute executes a transaction and returns what it changed.
func (m *mapModel) execute(t *kv.Txn) (out kv.Outcome, changed []*kv.Entry) {
	before := maps.Clone(m.entries)
	out = m.branch(t, before, &changed)
	if len(changed) > 0 {
		m.revision++
	}
	return out, changed
}

func (m *mapModel) branch(t *kv.Txn, before map[string]kv.Entry, changed *[]*kv.Entry) kv.Outcome {
	out, ops := kv.Outcome{Succeeded: true}, t.Then
	for _, c := range t.If {
		found := within(before, c.Key, c.End)
		if len(found) == 0 {
			found = []*kv.Entry{nil}
		}
		for _, e := range found {
			if !c.Holds(e) {
				out.Succeeded, ops = false, t.Else
			}
		}
	}
	tells := false
	for i := range ops {
		r := m.op(&ops[i], before, changed)
		tells = tells || r.Count > 0 || r.Entries != nil || r.Txn != nil
		out.Ops = append(out.Ops, r)
	}
	if !tells {
		out.Ops = nil
	}
	return out
}

func (m *mapModel) op(op *kv.Op, before map[string]kv.Entry, changed *[]*kv.Entry) (r kv.OpResult) {
	found := within(m.entries, op.Key, op.End)
	switch op.Kind {
	case kv.OpPut:
		e := kv.Entry{Key: op.Key, Value: op.Value, Create: m.revision + 1, Mod: m.revision + 1, Version: 1}
		if old, ok := m.entries[op.Key]; ok {
			e.Create, e.Version = old.Create, old.Version+1
		}
		m.entries[op.Key] = e
		*changed = append(*changed, &e)
		if op.Prev {
			r.Entries = found
		}
	case kv.OpDelete:
		for _, e := range found {
			delete(m.entries, e.Key)
			*changed = append(*changed, &kv.Entry{Key: e.Key, Mod: m.revision + 1})
		}
		if r.Count = len(found); op.Prev {
			r.Entries = found
		}
	case kv.OpRange:
		r.Count = len(found)
		if r.More = op.Limit > 0 && len(found) > op.Limit; r.More {
			found = found[:op.Limit]
		}
		r.Entries = found
	case kv.OpTxn:
		r.Txn = new(m.branch(op.Txn, before, changed))
	case kv.OpGrant, kv.OpRevoke, kv.OpCompact, kv.OpRestore:
	}
	return r
}

// maker creates random transactions on a few keys.
type maker struct {
	*rand.Rand
	revision kv.Revision
}

func (r maker) span() (key, end string) {
	key = fmt.Sprintf("k%02d", r.IntN(30))
	switch r.IntN(6) {
	case 0:
		return key, fmt.Sprintf("%s%d", key, r.IntN(9))
	case 1:
		return key, kv.PrefixEnd(key[:2])
	case 2:
		return key, kv.NoEnd
	}
	return key, ""
}

func (r maker) txn(depth int) *kv.Txn {
	t := new(kv.Txn)
	for range r.IntN(3) {
		c := kv.Cond{Target: kv.Target(r.IntN(4)), Is: kv.Relation(r.IntN(4)), Value: fmt.Sprint(r.IntN(100))}
		if c.Key, c.End = r.span(); c.Target != kv.TargetValue {
			c.Value, c.Numbers = "", []uint64{uint64(r.IntN(2)) * r.Uint64N(uint64(r.revision)+2)}
		}
		t.If = append(t.If, c)
	}
	t.Then, t.Else = r.ops(depth), r.ops(depth)
	return t
}

func (r maker) ops(depth int) (ops []kv.Op) {
	for range r.IntN(4) {
		op := kv.Op{Kind: kv.OpKind(1 + r.IntN(4)), Prev: r.IntN(3) == 0}
		op.Key, op.End = r.span()
		switch op.Kind {
		case kv.OpPut:
			op.End, op.Value = "", fmt.Sprint(r.IntN(100))
		case kv.OpDelete:
			if r.IntN(4) > 0 {
				op.End = ""
			}
		case kv.OpRange:
			op.Prev, op.Limit = false, r.IntN(5)
		case kv.OpTxn:
			if depth == 3 {
				continue
			}
			op = kv.Op{Kind: kv.OpTxn, Txn: r.txn(depth + 1)}
		case kv.OpGrant, kv.OpRevoke, kv.OpCompact, kv.OpRestore:
		}
		ops = append(ops, op)
	}
	return ops
}

// TestTransactionsAgainstAModel executes random transactions, and compares every answer
// and every state with the model. A second map applies the records, and is sometimes
// replaced by its snapshot. It must always have exactly the same state.
func TestTransactionsAgainstAModel(t *testing.T) {
	type answered struct {
		txn *kv.Txn
		v   Verdict
	}
	for seed := range uint64(5) {
		r, m, other := maker{rand.New(rand.NewPCG(seed, 3)), kv.Empty}, NewMap(), NewMap()
		model := &mapModel{entries: map[string]kv.Entry{}, revision: kv.Empty}
		write(t, m, del("absent")) // no record
		for _, m := range []*Map{m, other} {
			err := m.ApplyEpochStart(at(1, 1), nil)
			require.NoError(t, err)
		}
		var answers []answered
		for n := range uint64(1500) {
			txn := r.txn(1)
			txn.ID = serial(n+1, 1)
			if txn.Check() != nil {
				continue
			}
			pos := at(1, m.position.Seq+1)
			v, payload, err := m.Execute(txn, pos, int64(n), nil)
			require.NoError(t, err)
			require.LessOrEqual(t, len(payload), txn.Size()+128, "the journal has room for that much")
			before := model.revision
			out, changed := model.execute(txn)
			require.Equal(t, out, v.Outcome)
			require.Equal(t, changed, changedAfter(m, before))
			require.Equal(t, model.revision, v.Revision)

			require.NoError(t, other.ApplyTxn(pos, payload))
			require.Equal(t, changed, changedAfter(other, before), "a watch sees the same at every replica")
			answers = append(answers, answered{txn, v})
			r.revision = model.revision
			if n%50 == 0 {
				require.Equal(t, within(model.entries, "", kv.NoEnd), within(byKey(&m.state), "", kv.NoEnd))
				text := encode(t, m.View())
				require.Equal(t, text, encode(t, other.View()))
				other, err = DecodeMap(bytes.NewReader(text))
				require.NoError(t, err)
			}
			a := answers[r.IntN(len(answers))]
			again, _, err := other.Execute(a.txn, pos, int64(n), nil)
			require.NoError(t, err)
			require.True(t, again.Repeated)
			require.Equal(t, a.v.Outcome, again.Outcome)
			require.Equal(t, a.v.Revision, again.Revision)
		}
	}
}

// changedAfter returns the entries after the changes since a revision.
func changedAfter(m *Map, at kv.Revision) (all []*kv.Entry) {
	m.past.ascend(func(c change) bool {
		if c.revision() > at {
			all = append(all, c.now.entry())
		}
		return true
	})
	return all
}

func byKey(s *state) map[string]kv.Entry {
	all := map[string]kv.Entry{}
	for _, e := range contents(s) {
		all[e.Key] = e
	}
	return all
}

// A view does not change, whatever the owner does.
func TestViewsNeverChange(t *testing.T) {
	r, m := maker{rand.New(rand.NewPCG(1, 2)), kv.Empty}, NewMap()
	var views []*View
	var was [][]kv.Entry
	for range 300 {
		if txn := r.txn(1); txn.Check() == nil {
			carry(t, m, txn)
		}
		views, was = append(views, m.View()), append(was, contents(&m.state))
		if r.IntN(50) == 0 {
			m = m.View().Map(m.limit)
		}
	}
	for i, v := range views {
		require.Equal(t, was[i], contents(&v.state))
		require.Equal(t, len(was[i]), v.Len())
		var bytes int64
		for _, e := range was[i] {
			bytes += sizeOf(&e)
		}
		require.Equal(t, bytes, v.Bytes())
	}
}
