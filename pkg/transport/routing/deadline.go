package routing

import (
	"context"
	"slices"
	"time"

	"understudy.example/pkg/kv"
)

// A conditional put with a TTL may have acquired a lock. Its key expires on time and is never renewed on the caller's
// behalf, so a response that took longer than the TTL could report a lock that another client now holds. Such a response
// is returned only if the key has existed since the write. See "Deadlines and leases" in pkg/kv/DESIGN.md.

// maxKeysPerCheck keeps the transaction that checks a response's keys within [kv.MaxTxn]. It names each key twice.
const maxKeysPerCheck = 500

// checkDeadlines returns nil if the response to a transaction may be passed to the caller. The transaction has been
// applied even on error.
func (r *request) checkDeadlines(ctx context.Context) error {
	if !r.isWrite || !r.txn.Conditional() {
		return nil
	}

	for keys := range slices.Chunk(r.appendOverdueKeys(nil, r.txn, &r.txnRes.Outcome), maxKeysPerCheck) {
		// A key that expired and was put again has a later create revision.
		check := &kv.Txn{Map: r.txn.Map}
		for _, key := range keys {
			check.If = append(check.If, kv.Exists(key), kv.Cond{
				Key: key, Target: kv.TargetCreate, Operator: kv.Less, Numbers: []uint64{uint64(r.txnRes.Revision) + 1},
			})
		}

		res, err := r.client.Txn(ctx, check)
		if err != nil {
			return r.outcomeUnknownError("the write was applied, but its TTL may have expired", err)
		}
		if !res.Succeeded {
			return r.expiredError()
		}
	}
	return nil
}

// appendOverdueKeys appends the keys to which t and its nested transactions gave a deadline that may have passed.
func (r *request) appendOverdueKeys(keys []string, t *kv.Txn, outcome *kv.Outcome) []string {
	for i, op := range executedOps(t, outcome) {
		result := outcome.Op(i)
		switch {
		case op.Kind == kv.OpTxn && result.Txn != nil:
			keys = r.appendOverdueKeys(keys, op.Txn, result.Txn)
		case op.Kind == kv.OpTxn: // The response was cached without results, so either branch may have run.
			keys = r.appendOverdueKeys(keys, op.Txn, &kv.Outcome{Succeeded: true})
			keys = r.appendOverdueKeys(keys, op.Txn, &kv.Outcome{})
		case op.Kind == kv.OpPut && op.MayAcquireLock() && r.mayBeOlderThan(op.TTL):
			keys = append(keys, op.Key)
		}
	}
	return keys
}

// mayBeOlderThan reports whether ttl may have elapsed since the write, on a clock that runs 1% faster than this one. A
// cached response under a caller-supplied ID is of unknown age, since an earlier request may have been applied long ago.
func (r *request) mayBeOlderThan(ttl time.Duration) bool {
	appliedByThisRequest := r.pendingID != nil || !r.txnRes.Duplicate
	return !appliedByThisRequest || time.Since(r.start) >= ttl-ttl/100
}
