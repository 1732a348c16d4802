package store

import (
	"fmt"
	"math/rand/v2"
	"slices"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
)

// This file keeps long keys, which exceed [kv.MaxShortKey], out of the records until the cluster's feature level allows
// them. Version 0.7.0 rejects a record that names one, even in a read or as the bound of a range. Conditions and untaken
// branches never reach a record. Only the primary checks: records and snapshots load at any level.

// longKeyError rejects a transaction for which [writesLongKey] is true.
func longKeyError() error {
	return problem.Errorf(problem.UnsupportedVersion,
		"keys are limited to %d bytes until the upgrade is finalized: run understudy cluster finish-upgrade", kv.MaxShortKey)
}

// writesLongKey reports whether t puts or restores a long key. Untaken branches count too, because proxies use one to
// learn the feature level without writing anything.
func writesLongKey(t *kv.Txn) bool {
	isLong := func(e kv.BackupEntry) bool { return len(e.Key) > kv.MaxShortKey }

	return anyOp(t, func(op *kv.Op) bool {
		if op.Kind == kv.OpRestore {
			step, err := kv.ParseRestore(op.Value) // The evaluation reports a malformed step.
			return err == nil && slices.ContainsFunc(step.Entries, isLong)
		}
		return op.Kind == kv.OpPut && len(op.Key) > kv.MaxShortKey
	})
}

// withShortKeys returns a resolved transaction that has the same effects and results as t, but whose reads and deletes
// name no long key. t must not write one. withShortKeys does not modify t but may return it.
func (s *state) withShortKeys(t *kv.Txn) *kv.Txn {
	if !anyOp(t, func(op *kv.Op) bool { return max(len(op.Key), len(op.End)) > kv.MaxShortKey }) {
		return t
	}

	shortened := &kv.Txn{If: t.If, Then: slices.Clone(t.Then), Else: slices.Clone(t.Else)}
	ops, _ := takenBranch(shortened)
	for i := range ops {
		switch op := &ops[i]; {
		case op.Kind == kv.OpTxn:
			op.Txn = s.withShortKeys(op.Txn)
		case op.End != "":
			op.Key = s.shortBound(op.Key)
			op.End = s.shortBound(op.End)
		case s.canShorten(op.Key):
			// Any other missing key gives the same result. An empty range would not, because it cannot be precise.
			op.Key = fmt.Sprintf("missing-%016x%016x", rand.Uint64(), rand.Uint64())
		}
	}
	return shortened
}

// shortBound returns a range bound that separates the map's keys as bound does, and is valid in 0.7.0 if possible.
func (s *state) shortBound(bound string) string {
	if !s.canShorten(bound) {
		return bound
	}
	return kv.After(bound[:kv.MaxShortKey])
}

// canShorten reports whether key is long, and no long key in the map has the same first [kv.MaxShortKey] bytes. There can
// be one if a rebuilt registry has yet to restore the feature level. No older version can read the map then anyway.
func (s *state) canShorten(key string) bool {
	if len(key) <= kv.MaxShortKey {
		return false
	}

	prefix := key[:kv.MaxShortKey]
	return count(s.tree, kv.After(prefix), kv.PrefixEnd(prefix)) == 0
}
