package rounds

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"strings"
	"sync"
	"time"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/redis/collection"
	"understudy.example/pkg/redis/executor"
	"understudy.example/pkg/redis/presence"
	"understudy.example/pkg/redis/resp"
	"understudy.example/pkg/transport/routing"
)

// snapshot holds the keys that a [round] has read, and performs its further reads.
type snapshot struct {
	mapClient
	allowsReadLease bool // the reads may be stale if a clock has stopped
	// isPinned makes it read undeclared keys at its own revision. A reader then needs no validation, so writers cannot
	// starve it. Other snapshots read the latest state, which takes one request for all the keys of a command, and is what
	// a writer must have seen anyway.
	isPinned bool
	turn     *bulkTurn // the round's

	*executor.Workspace        // the round's
	seq                 kv.Seq // unlike the revision, it also changes when a deadline is moved
	level               protocol.FeatureLevel
	expected            []keyRead // what trials have predicted and listings have returned; see [execution.prefetch]
	// err is set once a read has failed for another reason than its contents. The round then has no effect.
	err error
	// ttlsReadAt is the time to which the TTLs of the latest [snapshot.loadUnchanged] refer.
	ttlsReadAt time.Time

	rootRevisions map[collection.ID]kv.Revision // at which the collections with pages were read
	sawRename     bool                          // one of them was read under two keys, so its revision is ambiguous

	peerHeaders []*kv.Entry
	peers       *presence.Peers // nil until a program needs them
}

// keyRead is a request for a key's state.
type keyRead struct {
	key string
	// existenceOnly omits the value, the TTL and the version. Commands such as DEL and SET then neither transfer the old
	// value nor conflict with a change to it.
	existenceOnly bool
}

func appendReads(reads []keyRead, keys []string, existenceOnly bool) []keyRead {
	for _, key := range keys {
		reads = append(reads, keyRead{key, existenceOnly})
	}
	return reads
}

func (r keyRead) op() kv.Op {
	if r.existenceOnly {
		return executor.ConditionalOp(kv.Exists(r.key))
	}
	return kv.Op{Kind: kv.OpRange, Key: r.key, Precise: true}
}

// readOps returns the operations of reads, followed by more.
func readOps(reads []keyRead, more []kv.Op) []kv.Op {
	ops := make([]kv.Op, 0, len(reads)+len(more))
	for _, r := range reads {
		ops = append(ops, r.op())
	}
	return append(ops, more...)
}

// The flags of [executor.Stored.Origin].
const (
	undeclared executor.Origin = 1 << iota // the key was read while the programs ran
	late                                   // it may differ from the round's snapshot
	lateTTL                                // only its deadline may differ
)

// isLate reports whether the programs may have seen a state of the key that differs from the round's snapshot. Even a reader
// must then validate it.
func isLate(s *executor.Stored) bool {
	return s.Origin&late != 0 || (s.Origin&lateTTL != 0 && s.WasTTLUsed)
}

// parse returns the state that the result of [keyRead.op] describes.
func (r keyRead) parse(result kv.OpResult) executor.Stored {
	switch {
	case r.existenceOnly:
		return existence(result.Txn.Succeeded)
	case len(result.Entries) > 0:
		return executor.NewStored(r.key, result.Entries[0], result.Expiry)
	}
	return executor.Stored{}
}

// existence returns the state of a key of which nothing else has been read.
func existence(exists bool) executor.Stored {
	return executor.Stored{Exists: exists, IsPartial: exists}
}

// complete replaces a partial state with a later, full one.
func complete(partial *executor.Stored, full executor.Stored) {
	*partial = full
	if !full.Exists { // Programs have relied on its existence, so they must not commit.
		partial.Exists = true
		partial.Version = executor.VersionChanged
	}
}

// load performs the first read. If withIntents is true, it returns the map's intents at the same revision.
func (s *snapshot) load(reads []keyRead, withIntents, withPeers bool) (intents, error) {
	if s.isPinned {
		if err := s.deleteDueKeys(); err != nil {
			return intents{}, err
		}
	}

	var internal []kv.Op
	if withIntents || withPeers {
		internal = append(internal, listIntentsOp())
	}
	if withPeers {
		internal = append(internal, presence.ListHeaders())
	}

	reads = distinctReads(reads)
	if len(reads) > MaxRequestKeys {
		return intents{}, errSnapshotTooLarge
	}
	res, err := s.read(reads, internal...)
	if err != nil {
		return intents{}, err
	}

	s.Revision = res.Revision
	s.seq = res.Seq
	s.level = protocol.FeatureLevel(res.Level)
	s.Items = map[string]*executor.Item{}
	s.rootRevisions = map[collection.ID]kv.Revision{}
	for i, r := range reads {
		stored := r.parse(res.Op(i))
		s.noteRoot(stored, res.Revision)
		s.Items[r.key] = executor.NewItem(r.key, stored)
	}

	if len(internal) == 0 { // A plain read needs no priority.
		return intents{}, nil
	}

	s.peerHeaders = res.Op(len(reads) + 1).Entries
	return newIntents(res.Revision, res.Op(len(reads)).Entries), nil
}

// loadInParts is like [snapshot.load] for reads that exceed a request or its response. It pins the snapshot.
func (s *snapshot) loadInParts(reads []keyRead, withPeers bool) (intents, error) {
	s.isPinned = true
	s.allowsReadLease = false

	reads = distinctReads(reads)
	if len(reads) > s.runner.maxItems() {
		return intents{}, errTooManyItems
	}
	if err := s.turn.take(s.ctx); err != nil {
		return intents{}, err
	}

	listed, err := s.load(nil, true, withPeers)
	if err != nil {
		return intents{}, err
	}

	// However few the keys are, they must not all come from the history. That has no deadlines, so a watched key with a TTL
	// would seem changed in every attempt.
	s.Items = make(map[string]*executor.Item, len(reads))
	bytes, err := s.loadPinnedInParts(reads)
	if bytes > s.env.Limits.Program {
		return intents{}, errSnapshotTooLarge
	}

	// The parts can take seconds. Commands add a TTL to the program's time, so they would find the expiry that much later.
	elapsed := time.Since(s.ttlsReadAt).Milliseconds()
	for _, it := range s.Items {
		it.Stored.Origin &^= undeclared
		if it.Stored.TTL > 0 {
			it.Stored.TTL = max(1, it.Stored.TTL-elapsed)
		}
	}
	return listed, err
}

// noteRoot records the revision at which a key was read, if it has pages.
func (s *snapshot) noteRoot(stored executor.Stored, revision kv.Revision) {
	if c := stored.Value.Collection; c != nil && c.HasPages() {
		s.sawRename = s.sawRename || s.rootRevisions[c.ID()] != 0
		s.rootRevisions[c.ID()] = revision
	}
}

// deleteDueKeys has the primary delete the keys whose deadline has passed, which it does for any range that is read. Reads
// of a past revision would return them.
func (s *snapshot) deleteDueKeys() error {
	page, err := s.env.Range(s.ctx, &kv.RangeRequest{Map: s.mapID, End: kv.NoEnd, Limit: 1, KeysOnly: true})
	if err == nil {
		page.Close()
	}
	return err
}

// distinctReads merges the reads of the same key, in place.
func distinctReads(reads []keyRead) []keyRead {
	slices.SortFunc(reads, func(a, b keyRead) int { return strings.Compare(a.key, b.key) })

	distinct := reads[:0]
	for _, r := range reads {
		if last := len(distinct) - 1; last >= 0 && distinct[last].key == r.key {
			distinct[last].existenceOnly = distinct[last].existenceOnly && r.existenceOnly
		} else {
			distinct = append(distinct, r)
		}
	}
	return distinct
}

// missingReads returns what must be loaded before c can run.
func (s *snapshot) missingReads(c *executor.Call) (reads []keyRead) {
	for _, key := range c.Keys() {
		if r := (keyRead{key, c.ExistenceOnly()}); !s.has(r) {
			reads = append(reads, r)
		}
	}
	return distinctReads(reads)
}

// has reports whether the snapshot already contains what r would return.
func (s *snapshot) has(r keyRead) bool {
	it := s.Items[r.key]
	return it != nil && (r.existenceOnly || !it.Stored.IsPartial)
}

// loadMore performs the reads from [snapshot.missingReads], and returns the size of the entries. It stops soon after
// [Limits.Program].
func (s *snapshot) loadMore(reads []keyRead) (bytes int, err error) {
	added := 0
	for _, r := range reads {
		if s.Items[r.key] == nil {
			added++
		}
	}
	if err := s.admitItems(added); err != nil {
		return 0, err
	}
	if s.isPinned {
		return s.loadPinned(reads)
	}

	// Late keys are validated, so their parts need not agree.
	err = readInParts(reads, func(part []keyRead) (int, error) {
		if bytes > s.env.Limits.Program {
			return 0, nil
		}
		res, err := s.read(part)
		if err != nil {
			return 0, err
		}

		for i, r := range part {
			stored := r.parse(res.Op(i))
			stored.Origin = late
			s.addUndeclared(r.key, stored, res.Revision)
			bytes += entryBytes(res.Op(i))
		}
		return res.Size(), nil
	})
	return bytes, err
}

// loadPinned is [snapshot.loadMore] for a pinned snapshot.
func (s *snapshot) loadPinned(reads []keyRead) (bytes int, err error) {
	if len(reads) > maxPastReads {
		return s.loadPinnedInParts(reads)
	}
	return s.loadPast(reads, 0)
}

// loadPinnedInParts is like [snapshot.loadPinned], but uses the history only for the keys that may have changed.
func (s *snapshot) loadPinnedInParts(reads []keyRead) (bytes int, err error) {
	if reads, bytes, err = s.loadUnchanged(reads); err != nil {
		return bytes, err
	}
	if reads, err = s.loadExistence(reads); err != nil {
		return bytes, err
	}
	return s.loadPast(reads, bytes)
}

// loadPast is like [snapshot.loadPinned], but reads each key from the history. It adds their size to bytes.
func (s *snapshot) loadPast(reads []keyRead, bytes int) (int, error) {
	for chunk := range slices.Chunk(reads, maxPastReads) {
		if bytes > s.env.Limits.Program {
			break
		}

		requests := make([]kv.RangeRequest, len(chunk))
		for i, r := range chunk {
			requests[i] = kv.RangeRequest{Map: s.mapID, Key: r.key, At: s.Revision, KeysOnly: r.existenceOnly}
		}
		entries, err := s.readPast(requests)
		if err != nil {
			return bytes, err
		}

		for i, r := range chunk {
			var stored executor.Stored
			if e := entries[i]; e != nil {
				stored = parsePinned(r, e.Value, e.Mod, e.Lease == kv.DeadlineLease)
				bytes += e.Size()
			}
			s.addUndeclared(r.key, stored, s.Revision)
		}
	}
	return bytes, nil
}

// parsePinned returns the state of a key that exists at the snapshot's revision.
func parsePinned(r keyRead, value string, revision kv.Revision, expires bool) executor.Stored {
	stored := executor.Stored{Exists: true, IsPartial: r.existenceOnly}
	if !r.existenceOnly {
		stored.Version.Revision = revision
		stored.Encoded = value
		stored.Value, stored.DecodeErr = collection.Decode(r.key, value)
		stored.Expires = expires
	}
	return stored
}

// LoadTTL implements [executor.Source]. It adds the deadline to a key from [parsePinned]. The history has none, because a
// touch has no revision.
func (x *execution) LoadTTL(it *executor.Item) {
	it.Stored.TTL = 1 // in case it has expired since the snapshot
	it.Stored.Origin |= late
	if known, ok := x.prefetchedExpiry(it.Key); ok {
		it.Stored.TTL, it.Stored.Version.Deadline = known.ttl, known.deadline
		return
	}

	x.readLate(func() error {
		r := keyRead{key: it.Key}
		res, err := x.round.snapshot.read([]keyRead{r})
		if err != nil {
			return err
		}

		current := r.parse(res.Op(0))
		it.Stored.TTL = max(1, current.TTL)
		it.Stored.Version.Deadline = current.Version.Deadline
		return nil
	})
}

func (s *snapshot) addUndeclared(key string, stored executor.Stored, revision kv.Revision) {
	s.noteRoot(stored, revision)
	if it := s.Items[key]; it != nil {
		complete(it.Stored, stored)
		return
	}

	stored.Origin |= undeclared
	s.Items[key] = executor.NewItem(key, stored)
}

// readPast reads single keys at past revisions concurrently, which a transaction cannot do. A missing key gives nil.
func (s *snapshot) readPast(requests []kv.RangeRequest) ([]*kv.Entry, error) {
	entries := make([]*kv.Entry, len(requests))
	errs := make([]error, len(requests))

	return entries, s.useCluster(func(ctx context.Context) error {
		ctx = routing.WithWantedFunc(ctx, nil) // The round's isWanted is not safe for concurrent use.

		var readers sync.WaitGroup
		for i := range requests {
			readers.Go(func() { entries[i], errs[i] = s.env.ReadEntry(ctx, &requests[i]) })
		}
		readers.Wait()
		return cmp.Or(errs...)
	})
}

// read performs reads of valid keys, followed by any further operations.
func (s *snapshot) read(reads []keyRead, more ...kv.Op) (res *kv.TxnResult, err error) {
	t := &kv.Txn{Map: s.mapID, Then: readOps(reads, more), AllowReadLease: s.allowsReadLease}

	err = s.useCluster(func(ctx context.Context) error {
		res, err = s.env.Read(ctx, t)
		return err
	})
	return res, err
}

// useCluster calls read with the round's context, and records an error that affects all of its programs.
func (s *snapshot) useCluster(read func(context.Context) error) error {
	err := read(s.ctx)
	if problem.CodeOf(err) == problem.Compacted {
		return errStaleSnapshot
	}
	if _, isFailure := errors.AsType[resp.Failure](err); err != nil && !isFailure && !resp.IsRejection(err) {
		s.err = err
	}
	return err
}
