package engine

import (
	"context"
	"slices"
	"sync/atomic"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/kv/redisformat"
	"understudy.example/pkg/protocol"
)

// leveledService lets the engine write every transaction for the latest feature level. It learns the cluster's level from
// the responses, and downgrades transactions until an upgrade is finalized. It is safe for concurrent use.
type leveledService struct {
	kv.Service
	hasResponse atomic.Bool
	isCurrent   atomic.Bool // a response has shown the latest level, which a cluster never leaves
}

// Txn implements [kv.Service].
func (s *leveledService) Txn(ctx context.Context, t *kv.Txn) (*kv.TxnResult, error) {
	if s.isCurrent.Load() {
		return s.Service.Txn(ctx, t)
	}
	if !needsLatestLevel(t) {
		return s.send(ctx, t)
	}

	if !s.hasResponse.Load() { // A proxy's first command must not be downgraded needlessly.
		if _, err := s.send(ctx, &kv.Txn{Map: t.Map}); err != nil {
			return nil, err
		}
		return s.Txn(ctx, t)
	}
	return s.send(ctx, downgrade(t))
}

func (s *leveledService) send(ctx context.Context, t *kv.Txn) (*kv.TxnResult, error) {
	res, err := s.Service.Txn(ctx, t)
	if err != nil {
		return nil, err
	}

	if protocol.FeatureLevel(res.Level) >= protocol.LevelRedisWrites {
		s.isCurrent.Store(true)
	}
	s.hasResponse.Store(true)
	return res, nil
}

func needsLatestLevel(t *kv.Txn) bool {
	condNeeds := func(c kv.Cond) bool { return c.Target == kv.TargetUnchanged }
	opNeeds := func(op kv.Op) bool {
		return op.Deadline != 0 || op.Events() != "" || (op.Txn != nil && needsLatestLevel(op.Txn))
	}
	return t.Reserve != kv.NoReserve || slices.ContainsFunc(t.If, condNeeds) ||
		slices.ContainsFunc(t.Then, opNeeds) || slices.ContainsFunc(t.Else, opNeeds)
}

// downgrade returns the closest form of t that feature level 3 has.
func downgrade(t *kv.Txn) *kv.Txn {
	old := *t
	old.Reserve = kv.NoReserve
	old.Then = downgradeBranch(t.Then, t.Reserve)
	old.Else = downgradeBranch(t.Else, t.Reserve)

	old.If = slices.Clone(t.If)
	for i, c := range old.If {
		if c.Target == kv.TargetUnchanged { // This misses only deletions.
			old.If[i] = kv.Cond{Key: c.Key, End: c.End, Operator: kv.Less, Numbers: []uint64{c.Numbers[0] + 1}}
		}
	}
	return &old
}

func downgradeBranch(ops []kv.Op, share kv.ReserveShare) []kv.Op {
	ops = slices.Clone(ops)
	for i := range ops {
		op := &ops[i]
		op.UnixDeadline, op.Deadline = false, 0 // The TTL remains.
		op.SetEvents("")
		if op.Txn != nil {
			op.Txn = downgrade(op.Txn)
		}
	}

	// A grant must be alone in its branch.
	if share != kv.NoReserve && (&kv.Txn{Then: ops}).Writes() && ops[0].Kind != kv.OpGrant {
		ops = append(ops, redisformat.ReserveClaim(share))
	}
	return ops
}
