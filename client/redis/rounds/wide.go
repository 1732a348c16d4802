package rounds

import (
	"cmp"
	"errors"
	"slices"
	"strings"
	"time"

	"understudy.example/client/redis/rounds/retry"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/kv/redisformat"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/redis/collection"
	"understudy.example/pkg/redis/executor"
	"understudy.example/pkg/redis/resp"
)

// A wide program is one that writes, and lists keys or uses very many, such as a script that empties a queue. The
// ordinary way would cost a round trip for each undeclared key, and about 300 bytes of conditions, of which a request
// holds only 8 MiB.
//
// Such a program therefore starts again, alone and under the write lock. No other Redis client can then change its keys,
// so it can read whole prefixes, validate each with one condition, and delete neighboring keys as one range. See
// [prefixIndex]. Only keys that it rewrites, and collections with pages, keep an item and a condition of their own.
const (
	// maxUndeclaredKeys is how many undeclared keys a program that writes may use before it becomes wide.
	maxUndeclaredKeys = 4096
	// Across a slow link, that many reads would hold up the proxy's other programs for longer than the wide run takes. A
	// program therefore also becomes wide once it has needed both slowReads reads and slowReadsTime.
	slowReads     = 1024
	slowReadsTime = time.Second
)

var (
	errLockTimeout = resp.Failuref(resp.CodeLimit,
		"the program held up all other writes for %s: nothing was applied; use fewer keys at a time", maxLockTime)
	errCommitTooLarge = resp.Failuref(resp.CodeLimit,
		"the program's changes exceed the 8 MiB of one commit: nothing was applied; use fewer keys at a time")

	// errTooManyKeys ends an execution without failing its program.
	errTooManyKeys = errors.New("the program must run again under the write lock")
)

// checkWidth ends the execution if its program has turned out to be wide. keys are those of its next command.
func (x *execution) checkWidth(keys []string) {
	added := map[*executor.Item]bool{} // A command may repeat a key.
	for _, key := range keys {
		if it := x.round.Items[key]; it.Stored.Origin&undeclared != 0 && !x.HasUsed(it) {
			added[it] = true
		}
	}
	x.lateKeys += len(added)

	isSlow := func() bool {
		return min(x.lateKeys, x.Reads) > slowReads && time.Since(x.round.usage.started) > slowReadsTime
	}
	mayWiden := x.hasWritten && x.program.width == retry.Ordinary
	if mayWiden && (x.hasListed || x.lateKeys > maxUndeclaredKeys || isSlow()) {
		x.Abort(errTooManyKeys)
	}
}

func (p *Program) isWide() bool { return p.width == retry.Wide }

// HasManyKeys reports whether p declares more keys than a round should read.
func (p *Program) HasManyKeys() bool {
	count := 0
	for i := range p.Calls {
		count += len(p.Calls[i].Keys())
	}
	return count > MaxRoundKeys
}

// startsWide reports whether p only deletes, and so many keys that an ordinary run would be in vain. That would take twice
// the memory of the wide one.
func (r *Runner) startsWide(p *Program) bool {
	count := 0
	for i := range p.Calls {
		c := &p.Calls[i]
		if !c.Command.OnlyDeletes || len(c.Keys()) > r.maxItems() { // The latter must fail without taking the lock.
			return false
		}
		count += len(c.Keys())
	}
	return count > MaxRequestKeys
}

// usedManyKeys reports whether the keys of b's last execution may be why its commit is too large. A commit names each key
// several times, so a few hundred long ones suffice.
func (b *batch) usedManyKeys() bool {
	const maxKeyBytes = 1 << 20

	bytes := 0
	for key := range b.readSet {
		bytes += len(key)
	}
	return len(b.readSet) > MaxRoundKeys || bytes > maxKeyBytes
}

// borrowItems gives the keys of a wide program's call their items, and returns those that [execution.returnItems] must
// get afterwards. An item takes five times the memory of a key in the index, and a missing key takes none there.
func (x *execution) borrowItems(c *executor.Call) (borrowed []borrowedItem) {
	r := x.round
	existenceOnly := c.ExistenceOnly()
	bytes := 0
	for _, key := range c.Keys() {
		if r.Items[key] != nil || executor.DatabaseOf(key).Hides(key) || x.program.watchesMissing(key) || x.Err() != nil {
			continue
		}
		leaf := r.index.load(x, executor.DatabaseOf(key), key, !existenceOnly)
		if leaf == nil {
			continue
		}

		x.Abort(r.snapshot.admitItems(1))
		entry := leaf.find(key)
		it := x.Borrow(key, x.storedFromIndex(leaf, entry, existenceOnly))
		if entry != nil && entry.isDeleted {
			it.Remove()
		}
		borrowed = append(borrowed, borrowedItem{it, entry})
		if bytes += storedBytes(it); bytes > r.env.Limits.Program {
			x.Abort(executor.ErrProgramTooLarge)
		}
	}

	if x.Err() != nil {
		return borrowed
	}

	missing := r.snapshot.missingReads(c) // the keys that the index does not cover
	if len(missing) > 0 && !r.index.hasSpaceForKeys() && !r.index.hasOverflowed {
		r.index.hasOverflowed = true
		missing = distinctReads(append(missing, x.uncoveredDeletions()...))
	}
	x.loadUndeclared(missing)
	return borrowed
}

// uncoveredDeletions returns the reads for the program's commands that delete keys outside the index. A transaction would
// otherwise need a round trip for each.
func (x *execution) uncoveredDeletions() (reads []keyRead) {
	r := x.round
	for i := range x.program.Calls {
		c := &x.program.Calls[i]
		for _, key := range c.Keys() {
			if c.Command.OnlyDeletes && r.Items[key] == nil && !r.index.covers(key) {
				reads = append(reads, keyRead{key, true})
			}
		}
	}
	return reads
}

// storedBytes returns about the size of the key's value as it was read.
func storedBytes(i *executor.Item) int {
	if c := i.Stored.Value.Collection; c != nil {
		return int(min(c.Bytes(), int64(collection.DefaultGeometry.InlineBytes)))
	}
	return len(i.Stored.Value.Text)
}

// borrowedItem is an item that lasts for one command, and its key's entry in the index, which is nil if it was missing.
type borrowedItem struct {
	*executor.Item
	entry *indexEntry
}

// storedFromIndex returns the state that a key had in the snapshot. entry is nil if it was missing.
func (x *execution) storedFromIndex(leaf *prefixNode, entry *indexEntry, existenceOnly bool) executor.Stored {
	if entry == nil {
		return executor.Stored{}
	}

	if entry.expires && entry.hasValue { // With its value, the key can be given a new TTL even if it expires in the run.
		existenceOnly = false
	}

	var value string
	if !existenceOnly && !entry.isDeleted { // After a deletion, the program cannot observe the old value.
		value = x.round.index.valueOf(x, leaf, entry)
	}
	stored := parsePinned(keyRead{entry.key, existenceOnly && !entry.isDeleted}, value, entry.revision, entry.expires)
	x.round.snapshot.noteRoot(stored, x.round.Revision)
	return stored
}

// returnItems forgets the borrowed items that were only read or deleted. The others join the read set.
func (x *execution) returnItems(borrowed []borrowedItem) {
	r := x.round
	for _, it := range borrowed {
		root := it.Stored.Value.Collection
		isKept := (it.Exists && it.Writes() > 0) || (root != nil && root.HasPages())
		if it.entry != nil {
			r.index.setDeleted(it.entry, !isKept && !it.Exists)
		}

		if !isKept {
			delete(r.Items, it.Key)
			continue
		}
		x.Keep(it.Item)
	}
}

// mayExpireDuringRun reports whether a wide program can commit although its key has expired since the snapshot. As in
// Redis, that counts as happening after the program. A rate limiter's key would otherwise fail every run.
func mayExpireDuringRun(i *executor.Item) bool {
	switch {
	case i.Collection() != nil || i.Stored.Value.Collection != nil || i.Stored.DecodeErr != nil:
		return false
	case executor.IsLarge(i.NewText()): // It needs pages too.
		return false
	case i.Stored.IsPartial:
		return i.Writes() == 0 || i.HasNewValue()
	}
	return i.Stored.Expires
}

// addExpiringItem is like [round.addItem] for a string that may have expired.
func (r *round) addExpiringItem(t *kv.Txn, it *executor.Item) {
	t.If = append(t.If, r.snapshot.isUnwritten(it.Key, ""))
	if it.Writes() > 0 && !it.HasNewValue() { // A new TTL must bring the value back.
		it.StoreContents(it.Stored.Value)
	}

	value, _ := it.Encode(r.env.Geometry, r.Revision)
	for _, op := range it.AppendWrite(nil, value) {
		if op.KeepLease {
			op = executor.ConditionalOp(kv.Exists(it.Key), op)
		}
		t.Then = append(t.Then, op)
	}
}

// summarizeConditions shortens the conditions of a wide commit that is too large, so that only its writes count. Under the
// lock, it suffices that no key was written, unless a write builds on the stored key.
//
// It first omits the conditions that a prefix implies. If that is not enough, it joins those of each database into one
// range, which any write by another protocol in between then fails.
func (r *round) summarizeConditions(t *kv.Txn) {
	const margin = 1 << 10 // for the lock and the reserve

	for _, joins := range []bool{false, true} {
		if r.lane != retry.WideLane || t.Size() <= kv.MaxTxn-margin {
			return
		}

		slices.SortFunc(t.If, func(a, b kv.Cond) int { return strings.Compare(a.Key, b.Key) })
		var kept []kv.Cond
		ranges := t.If[:0]
		for _, c := range t.If {
			switch {
			case !r.needsOnlyNoWrites(c):
				kept = append(kept, c)
			case len(ranges) == 0 || !extendRange(&ranges[len(ranges)-1], c, joins):
				ranges = append(ranges, r.snapshot.isUnwritten(c.Key, c.End))
			}
		}
		t.If = append(ranges, kept...)
	}
}

// extendRange makes c cover the keys of next, which must not begin before it, and reports whether it could. If joins is
// true, it may also cover the keys in between.
func extendRange(c *kv.Cond, next kv.Cond, joins bool) bool {
	if !kv.Covers(c.Key, c.End, next.Key) && (!joins || !areNeighbors(c.Key, next.Key)) {
		return false
	}

	if c.End == kv.NoEnd || next.End == kv.NoEnd {
		c.End = kv.NoEnd
	} else {
		c.End = max(c.End, cmp.Or(next.End, kv.After(next.Key)))
	}
	return true
}

// needsOnlyNoWrites reports whether [snapshot.isUnwritten] can replace a condition of a wide commit.
func (r *round) needsOnlyNoWrites(c kv.Cond) bool {
	if it := r.Items[c.Key]; it != nil && (it.Writes() == 0 || !it.Stored.Exists) {
		return true
	}
	return c.Target == kv.TargetUnwritten || (c.Target == kv.TargetMod && c.Operator == kv.Less)
}

// areNeighbors reports whether no internal keys, such as pages and intents, can lie between two ascending keys.
func areNeighbors(first, second string) bool {
	db := executor.DatabaseOf(first)
	if db == 0 {
		return second < redisformat.ReservedPrefix || (first > redisformat.ReservedPrefix && !db.Hides(first))
	}
	return strings.HasPrefix(first, db.KeyPrefix()) && strings.HasPrefix(second, db.KeyPrefix())
}

// putBytes returns how much the puts among ops add to the size of a transaction.
func putBytes(ops []kv.Op) (bytes int) {
	empty := new(kv.Txn).Size()
	for i := range ops {
		if ops[i].Kind == kv.OpPut {
			bytes += (&kv.Txn{Then: ops[i : i+1]}).Size() - empty
		}
	}
	return bytes
}

// isUnwritten returns the condition that no client has written or deleted a key in a range since the snapshot. A key may
// have expired or been evicted. Until the upgrade is finalized, it detects only puts.
func (s *snapshot) isUnwritten(key, end string) kv.Cond {
	if s.level < protocol.LevelApplications {
		return s.hasNoPuts(key, end)
	}
	return kv.Cond{Key: key, End: end, Target: kv.TargetUnwritten, Numbers: []uint64{uint64(s.Revision)}}
}

// hasNoPuts returns the condition that no key in a range was created or changed since the snapshot. It cannot detect a
// deletion.
func (s *snapshot) hasNoPuts(key, end string) kv.Cond {
	return kv.Cond{Key: key, End: end, Target: kv.TargetMod, Operator: kv.Less, Numbers: []uint64{uint64(s.Revision) + 1}}
}
