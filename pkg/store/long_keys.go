package store

import (
	"slices"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
)

// This file rejects writes of long keys, which exceed [kv.MaxShortKey], until the cluster's feature level allows them.
// Only the primary checks: records and snapshots load at any level.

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
