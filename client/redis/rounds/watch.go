package rounds

import (
	"slices"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/redis/executor"
)

// maxWatchConditions is the number of missing keys that one request checks. Even the longest then fit.
const maxWatchConditions = 512

// Watch adds keys to watched, except those that it has already. read performs operations in one transaction.
func Watch(watched executor.WatchSet, keys []string, read func(...kv.Op) (*kv.TxnResult, error)) error {
	// The parts need not agree, because watching a key too early can only abort the transaction.
	return readInParts(appendReads(nil, keys, false), func(part []keyRead) (int, error) {
		res, err := read(readOps(part, nil)...)
		if err != nil {
			return 0, err
		}

		for i, r := range part {
			if _, isWatched := watched[r.key]; !isWatched {
				watched[r.key] = executor.WatchedKey{Version: r.parse(res.Op(i)).Version, Since: res.Revision}
			}
		}
		return res.Size(), nil
	})
}

// Holds implements [executor.Source]. Leaving the conditions to the commit would make the primary's writer search the
// history, and would look like a conflict.
func (x *execution) Holds(conditions []kv.Cond) bool {
	holds := true
	for part := range slices.Chunk(conditions, maxWatchConditions) {
		x.readLate(func() error {
			res, err := x.round.snapshot.read(nil, executor.NestedOp(&kv.Txn{If: part}))
			holds = err != nil || res.Op(0).Txn.Succeeded
			return err
		})
		if !holds {
			break
		}
	}
	return holds
}

// watchesMissing reports whether key is watched, and has been missing as far as the connection knows.
func (p *Program) watchesMissing(key string) bool {
	watched, ok := p.Watched[key]
	return ok && watched.Version == executor.Version{}
}
