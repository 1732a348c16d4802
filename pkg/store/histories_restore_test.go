package store

import (
	"cmp"
	"math"
	"slices"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
)

// restore returns a step of a restore. Most fit the stage. Some are out of turn, or have a wrong byte.
func (h *history) restore() *kv.Txn {
	r := kv.Restore{Step: kv.StepBegin, ID: 1 + h.Uint64N(2), Replace: h.IntN(8) > 0}
	r.Revision = []kv.Revision{9, h.m.revision, epochRevision(h.epoch), math.MaxUint64}[h.IntN(4)]
	if g := h.m.stage; g != nil && h.IntN(10) > 0 {
		r.ID, r.Entries = g.ID, h.savedKeys(g)
		r.Step = []kv.Step{kv.StepAdd, kv.StepAdd, kv.StepSwap, kv.Step(h.IntN(7))}[h.IntN(4)]
		if g.Swapped && h.IntN(3) == 0 {
			r.Step = kv.StepRelease
		}
	}
	op := r.Op()
	if b := []byte(op.Value); h.IntN(8) == 0 {
		b[h.IntN(min(len(b), 60))] = byte(h.Uint32())
		op.Value = string(b)
	}
	if h.IntN(8) == 0 {
		op.Key, op.Lease, op.TTL, op.Prev = h.key(), h.lease(), time.Second, true
		return &kv.Txn{If: []kv.Cond{h.cond()}, Then: h.ops(1), Else: []kv.Op{op}}
	}
	return do(op)
}

func (h *history) savedKeys(g *stage) (all []kv.Saved) {
	for range h.IntN(h.keys) {
		e := kv.Saved{Entry: kv.Entry{Key: h.key(), Value: h.value(), Version: []uint64{1, 2, math.MaxInt64}[h.IntN(3)]}}
		e.Mod = max(1, g.saved>>(h.IntN(3)*h.IntN(30)))
		e.Create = max(1, e.Mod>>h.IntN(3))
		if h.IntN(3) == 0 {
			e.Lease, e.TTL = h.lease(), []time.Duration{kv.MinTTL, kv.MaxTTL}[h.IntN(2)]
		}
		if e.Key > g.last() {
			all = append(all, e)
		}
	}
	slices.SortFunc(all, func(a, b kv.Saved) int { return cmp.Compare(a.Key, b.Key) })
	return slices.CompactFunc(all, func(a, b kv.Saved) bool { return a.Key == b.Key })
}

// swapped checks a swap, and begins the naive copy anew.
func (h *history) swapped() {
	before, now := h.was[len(h.was)-1], moment{h.m.revision, contents(&h.m.state)}
	require.Greater(h, now.revision, before.revision)
	require.Less(h, now.revision, epochRevision(h.epoch+1), "a forced takeover goes on above it")
	for _, e := range now.entries {
		require.Greater(h, e.Mod, before.revision)
		require.Less(h, e.Mod, now.revision, "a watch can begin with this revision, and would miss the key")
	}
	if g := h.m.stage; g != nil {
		require.Equal(h, before.entries, contents(&state{content: g.content}))
	}
	h.was, h.log, h.lost = []moment{before, now}, nil, now.revision
	h.replicate()
}
