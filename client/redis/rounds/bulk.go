package rounds

import (
	"context"
	"errors"
	"time"

	"understudy.example/client/redis/rounds/retry"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/redis/executor"
	"understudy.example/pkg/redis/resp"
)

// The store limits the size of a request and of its response. A program must not notice, so it reads its keys in parts, and
// only the proxy's memory bounds them.
//
// The parts must show one revision. A transaction cannot read the past, and a range request reads only neighboring keys.
// Each part therefore reads the latest state, which is also the snapshot's for every key that was last modified before it.
// Only the other keys are looked up in the history, and none at all if the map has not changed.
const (
	// MaxRequestKeys is the most keys for which a single request is tried.
	MaxRequestKeys = 64 << 10
	// maxPartKeys is the most keys in a part.
	maxPartKeys = 8 << 10
	// pastPageKeys is how many keys of the history are listed at a time.
	pastPageKeys = 1000

	// maxRoundItems is the number of items beyond which a round needs the [bulkTurn], and runs no further program.
	maxRoundItems = 16 << 10
	// A round may have one item for each memoryPerItem of the proxy's memory beyond fixedMemory, which the process needs
	// anyway. An item takes about half of that, with its arguments, its reply and its conditions.
	memoryPerItem = 960
	fixedMemory   = 32 << 20
)

// These errors have the store's code, so that the retry rules for a rejected read apply. See [readFailure].
var (
	errSnapshotTooLarge error = problem.Errorf(problem.TooLarge, "the keys exceed a request, or their values the memory")
	errTooManyItems     error = problem.Errorf(problem.TooLarge, "the keys exceed the memory")
)

var errKeysExceedMemory = resp.MemoryLimitf(
	"the program uses more keys than the proxy's --memory allows: nothing was applied; use fewer keys, or raise --memory")

// readFailure returns the reply to a program whose keys could not be read even in parts.
func readFailure(err error) error {
	switch {
	case errors.Is(err, errTooManyItems):
		return errKeysExceedMemory
	case errors.Is(err, errSnapshotTooLarge):
		return executor.ErrProgramTooLarge
	}
	return err
}

// maxItems limits the items of a round.
func (r *Runner) maxItems() int {
	return int((r.env.Limits.Process - fixedMemory) / memoryPerItem)
}

// admitItems returns an error unless there is memory for that many further items.
func (s *snapshot) admitItems(count int) error {
	switch total := len(s.Items) + count; {
	case total > s.runner.maxItems():
		return errTooManyItems
	case total > maxRoundItems:
		return s.turn.take(s.ctx)
	}
	return nil
}

// explainItems returns the error for an execution that has ended with [errTooManyItems]. More memory is no remedy if its
// changes already exceed a commit.
func (x *execution) explainItems() error {
	bytes := 0
	for _, it := range x.round.Items {
		if it.Exists && it.Writes() > 0 {
			bytes += putBytes([]kv.Op{executor.PutOp(it.Key, it.NewText(), 0)})
		}
	}

	switch {
	case x.hasWritten && x.program.width == retry.Ordinary: // A wide run keeps no items for the keys that it only reads.
		return errTooManyKeys
	case bytes > kv.MaxTxn && !x.program.WritesLarge:
		return errCommitTooLarge
	}
	return errKeysExceedMemory
}

// bulkTurn is the right to hold very many keys. Several committers and listings run at a time, but the proxy has memory for
// only one such. A holder never waits for another round, so there is no deadlock.
type bulkTurn struct {
	slot    chan struct{}
	isTaken bool
}

// take waits for the turn, unless t has it already. It fails only if ctx is done.
func (t *bulkTurn) take(ctx context.Context) error {
	if t.isTaken {
		return nil
	}

	select {
	case t.slot <- struct{}{}:
		t.isTaken = true
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

func (t *bulkTurn) release() {
	if t.isTaken {
		t.isTaken = false
		<-t.slot
	}
}

// prefersLazyValues reports whether a read that was too large should first be retried without the values of a script's KEYS.
// The script may not need them, and a few large values cost about as many round trips either way.
func (b *batch) prefersLazyValues() bool {
	p := b.programs[0]
	return p.HasScript() && !p.HasManyKeys() && !b.retry.Plan().LazyValues
}

// readInParts calls read for consecutive parts of reads, and again for a shorter one if the store finds it too large. read
// returns the size of its response.
func readInParts(reads []keyRead, read func(part []keyRead) (bytes int, _ error)) error {
	for size := maxPartKeys; len(reads) > 0; {
		size = min(size, len(reads))
		bytes, err := read(reads[:size])
		if problem.CodeOf(err) == problem.TooLarge && size > 1 {
			size /= 2
			continue
		}
		if err != nil {
			return err
		}

		reads = reads[size:]
		if bytes < kv.MaxRead/4 {
			size = min(2*size, maxPartKeys)
		}
	}
	return nil
}

// entryBytes returns the size of the entry in the result of [keyRead.op], if it has one.
func entryBytes(result kv.OpResult) int {
	if len(result.Entries) == 0 {
		return 0
	}
	return result.Entries[0].Size()
}

// loadUnchanged loads the keys whose latest state is that of the pinned snapshot. It returns the other reads, in order, and
// the size of the entries. It stops soon after [Limits.Program].
func (s *snapshot) loadUnchanged(reads []keyRead) (others []keyRead, bytes int, err error) {
	var now kv.Instant // Keys with the same deadline must have the same TTL.
	err = readInParts(reads, func(part []keyRead) (int, error) {
		if bytes > s.env.Limits.Program {
			others = nil
			return 0, nil
		}
		res, err := s.read(nil, s.unchangedOps(part)...)
		if err != nil {
			return 0, err
		}

		readAt := time.Now()
		for i, r := range part {
			result := res.Op(i)
			if now == 0 {
				now = result.Expiry.Now
				s.ttlsReadAt = readAt
			}
			result.Expiry.Now = now

			// A missing key may have been deleted since.
			stored := r.parse(result)
			if res.Revision != s.Revision && (!stored.Exists || stored.Version.Revision > s.Revision) {
				others = append(others, r)
				continue
			}

			if stored.Expires && res.Seq != s.seq {
				stored.Origin = lateTTL
			}
			s.addUndeclared(r.key, stored, s.Revision)
			bytes += entryBytes(result)
		}
		return res.Size(), nil
	})
	return others, bytes, err
}

// unchangedOps returns the operations of reads, for which a key that was created after the snapshot does not exist.
func (s *snapshot) unchangedOps(reads []keyRead) []kv.Op {
	ops := make([]kv.Op, len(reads), len(reads)+1)
	for i, r := range reads {
		ops[i] = r.op()
		if r.existenceOnly {
			ops[i].Txn.If = append(ops[i].Txn.If, s.hasNoPuts(r.key, ""))
		}
	}

	// A restore replaces keys without giving them a later revision, but it makes the snapshot's revision unreadable.
	return append(ops, kv.Op{Kind: kv.OpRange, Key: executor.OverlongKey, At: s.Revision})
}

// loadExistence lists the pinned snapshot around the sorted reads, and loads the keys that need nothing more. It returns the
// other reads. Missing keys, which are common, would otherwise cost a request each.
func (s *snapshot) loadExistence(reads []keyRead) (others []keyRead, _ error) {
	for len(reads) > maxPastReads {
		page, err := s.listPast(reads[0].key, kv.After(reads[len(reads)-1].key))
		if err != nil {
			return nil, err
		}

		listed := 0
		for entries := page.Entries; listed < len(reads); listed++ {
			r := reads[listed]
			for len(entries) > 0 && entries[0].Key < r.key {
				entries = entries[1:]
			}
			if len(entries) == 0 && page.More {
				break
			}

			if exists := len(entries) > 0 && entries[0].Key == r.key; exists && !r.existenceOnly {
				others = append(others, r)
			} else {
				s.addUndeclared(r.key, existence(exists), s.Revision)
			}
		}
		reads = reads[listed:]

		// Where the keys lie far apart, reading them singly and concurrently is faster.
		if listed < maxPastReads {
			skipped := min(len(reads), 4*maxPastReads)
			others = append(others, reads[:skipped]...)
			reads = reads[skipped:]
		}
	}
	return append(others, reads...), nil
}

// listPast returns the first keys of a range at the snapshot's revision.
func (s *snapshot) listPast(key, end string) (page *kv.RangeResult, err error) {
	request := kv.RangeRequest{Map: s.mapID, Key: key, End: end, At: s.Revision, Limit: pastPageKeys, KeysOnly: true}
	err = s.useCluster(func(ctx context.Context) error {
		page, err = s.env.Range(ctx, &request)
		return err
	})
	if err != nil {
		return nil, err
	}

	page.Close()
	return page, nil
}
