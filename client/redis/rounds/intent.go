package rounds

import (
	"cmp"
	"context"
	"crypto/rand"
	"fmt"
	"slices"
	"strings"
	"time"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/kv/redisformat"
	"understudy.example/pkg/redis/executor"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/routing"
)

// Retrying after a conflict is unfair, with or without backoff: a proxy that is 2 ms farther from the primary almost never
// wins a hot key. Batches therefore take turns, by age, as in the wait-die and wound-wait schemes of databases.
//
// Each batch has a [priority]. At its first setback, it places an intent on each likely cause, by storing its priority under
// a key with a short TTL. No Redis write to a key commits while an older batch has an intent on it. The oldest batch thus
// never waits, so there is no deadlock, and a batch keeps its place if it needs further intents. Its commit releases the
// intents. If its proxy dies, they expire.
//
// A batch with very many contended keys would never have intents on them all, so its round takes the write lock instead.
//
// Safety does not depend on any of this. Other protocols ignore intents.
const (
	intentTTL = 250 * time.Millisecond
	// maxIntentTTL is for slow disks, and for the slowest programs.
	maxIntentTTL = 3 * time.Second
	// renewalInterval is how often a long round renews its intents.
	renewalInterval = 500 * time.Millisecond
	// maxRenewalTime ends the renewals of a round that hangs, which would otherwise block its keys on all proxies forever.
	maxRenewalTime = time.Minute
	// maxBatchIntents limits the intents of one batch, and maxListedIntents those that a round knows of. Any
	// others show only as conflicts.
	maxBatchIntents  = 16
	maxListedIntents = 1024
	// maxGuessedIntents limits the intents that a batch places before it knows which keys are contended.
	maxGuessedIntents = 4

	// wholeMap takes the place of the key in an intent on all keys. No real key is empty.
	wholeMap = ""
)

// A priority orders the batches of all proxies. It is the map's revision when the batch was first tried, and a random
// suffix. That of an older batch sorts first, and wins.
type priority string

// lowestPriority sorts after all others. Simple commands use it, and so yield to every intent.
const lowestPriority = priority("~")

func intentKey(key string, p priority) string {
	return redisformat.IntentsOf(key) + string(p)
}

// noIntent returns the condition that no batch ahead of p has an intent on key. It compares the deadline so that a key
// without one, which would never go away, does not count.
func noIntent(key string, p priority) kv.Cond {
	end := intentKey(key, p)
	return kv.Cond{Key: end[:len(end)-len(p)], End: end, Target: kv.TargetDeadline, Numbers: []uint64{0}}
}

// NoIntentOn returns the condition under which a write outside the rounds may change key. It also needs [NotLocked].
func NoIntentOn(key string) kv.Cond { return noIntent(key, lowestPriority) }

func listIntentsOp() kv.Op {
	const prefix = redisformat.IntentPrefix
	return kv.Op{Kind: kv.OpRange, Key: prefix, End: kv.PrefixEnd(prefix), Limit: maxListedIntents}
}

// contention holds what a batch has learned about its keys from the rounds in which it did not finish.
type contention struct {
	priority  priority
	readSet   map[string]executor.Observation // the keys that its last execution used
	writeSet  []string                        // those that it modified
	contended []string                        // the keys that have caused setbacks, or are likely to
}

// appendReadSet appends reads of the keys of the last execution, so that undeclared ones need no round trip next time.
func (c *contention) appendReadSet(reads []keyRead) []keyRead {
	for key, seen := range c.readSet {
		reads = append(reads, keyRead{key, seen.IsPartial})
	}
	return reads
}

// noteAccesses records an execution.
func (c *contention) noteAccesses(accesses []executor.Access) {
	c.readSet = make(map[string]executor.Observation, len(accesses))
	c.writeSet = nil
	for _, a := range accesses {
		if _, isRepeated := c.readSet[a.Item.Key]; isRepeated {
			continue
		}
		c.readSet[a.Item.Key] = a.Item.Stored.Observation
		if a.IsWrite() {
			c.writeSet = append(c.writeSet, a.Item.Key)
		}
	}
}

// noteChanges records which keys have changed since the last execution, and reports whether any has.
func (c *contention) noteChanges(items map[string]*executor.Item) (changed bool) {
	for key, seen := range c.readSet {
		if it := items[key]; it != nil && it.Stored.Contradicts(seen) {
			c.noteContended(key)
			changed = true
		}
	}
	return changed
}

// hasMaxIntents reports whether the batch writes, and has reached its limit of intents.
func (c *contention) hasMaxIntents() bool {
	return len(c.contended) == maxBatchIntents && len(c.writeSet) > 0
}

// noteContended adds key to those that get an intent, unless there are too many.
func (c *contention) noteContended(key string) {
	if len(c.contended) < maxBatchIntents && !slices.Contains(c.contended, key) {
		c.contended = append(c.contended, key)
	}
}

// guessContended chooses the keys that get an intent at a first conflict, because the commit cannot tell which one has
// changed.
//
// It omits keys that cannot conflict, and those that the batch deletes: a worker that has lost the last job writes nothing
// in its next attempt, and would need a commit only to release the queue.
func (b *batch) guessContended(items map[string]*executor.Item) {
	for _, key := range b.writeSet {
		if len(b.contended) >= maxGuessedIntents {
			break
		}
		if it := items[key]; it.Exists && !it.IsBlind() && !strings.HasPrefix(key, redisformat.MessagePrefix) {
			b.noteContended(key)
		}
	}

	if slices.ContainsFunc(b.programs[:b.executed], func(p *Program) bool { return p.isLong }) {
		b.guessContendedReads(items)
	}
}

// guessContendedReads adds keys that the batch has only read, because a further conflict would repeat a long run. Those
// that changed last come first: of a month's daily leaderboards, only today's still gets points.
func (c *contention) guessContendedReads(items map[string]*executor.Item) {
	var keys []string
	for key := range c.readSet {
		if it := items[key]; it != nil && it.Writes() == 0 {
			keys = append(keys, key)
		}
	}

	modified := func(key string) kv.Revision { return c.readSet[key].Version.Revision }
	slices.SortFunc(keys, func(a, b string) int { return cmp.Compare(modified(b), modified(a)) })
	for _, key := range keys[:min(len(keys), maxGuessedIntents)] {
		c.noteContended(key)
	}
}

// intents is a round's view of its map's intents.
type intents struct {
	listed      []string      // their keys, sorted
	newPriority priority      // for the batches that are tried for the first time
	ttl         time.Duration // of the intents that the round makes

	placed   map[string]bool // the keys on which the round's transaction needs no further intent
	released map[string]bool // the intents that it deletes
}

func newIntents(revision kv.Revision, entries []*kv.Entry) intents {
	r := intents{
		newPriority: priority(fmt.Sprintf("%016x%.8s", uint64(revision), rand.Text())),
		placed:      map[string]bool{},
		released:    map[string]bool{},
	}
	for _, e := range entries {
		if e.Lease == kv.DeadlineLease {
			r.listed = append(r.listed, e.Key)
		}
	}
	return r
}

// setTTL makes new intents outlast this commit and the next round, and perhaps those of the proxies ahead of them.
func (r *intents) setTTL(roundTime time.Duration) { r.ttl = intentTTLFor(roundTime) }

func intentTTLFor(roundTime time.Duration) time.Duration {
	return min(max(intentTTL, 4*roundTime), maxIntentTTL)
}

func (r *intents) assignPriority(b *batch) { b.priority = cmp.Or(b.priority, r.newPriority) }

// hasIntent reports whether a batch ahead of p has an intent on key.
func (r *intents) hasIntent(key string, p priority) bool {
	if len(r.listed) == 0 {
		return false
	}
	older := noIntent(key, p)
	i, _ := slices.BinarySearch(r.listed, older.Key)
	return i < len(r.listed) && r.listed[i] < older.End
}

// isLocked reports whether [NotLocked] would fail.
func (r *intents) isLocked() bool { return r.hasIntent(wholeMap, lowestPriority) }

func (r *intents) isListed(intent string) bool {
	_, found := slices.BinarySearch(r.listed, intent)
	return found
}

// mustWait reports whether b has written a key on which an older batch has an intent. If an older batch of the round has
// written that key too, b shares its turn.
func (r *round) mustWait(b *batch) (wait bool) {
	if r.lock != nil {
		return false
	}

	for _, key := range b.writeSet {
		p := b.priority
		if oldest, isWritten := r.priorities[key]; isWritten {
			p = min(p, oldest)
		}
		if r.intents.hasIntent(key, p) {
			b.noteContended(key)
			wait = true
		}
	}
	return wait || (len(b.writeSet) > 0 && r.intents.isLocked())
}

// appendPuts appends the operations that place intents on b's contended keys. One intent serves all batches of the round,
// because they share the turn.
func (r *intents) appendPuts(ops []kv.Op, b *batch) []kv.Op {
	if !b.retry.MayPlaceIntents() {
		return ops
	}

	for _, key := range b.contended {
		intent := intentKey(key, b.priority)
		if !r.placed[key] && !r.isListed(intent) {
			ops = append(ops, executor.PutOp(intent, "", r.ttl.Milliseconds()))
		}
		r.placed[key] = true
	}
	return ops
}

// renewIntents keeps the intents of the round's batches alive until stop is called. A long command, a read in parts or a
// large commit can take longer than any TTL that others should wait out, and would then have the same conflict forever.
func (r *round) renewIntents() (stop func()) {
	var touches []kv.Op
	for _, b := range r.chosen {
		if !b.retry.MayPlaceIntents() {
			continue
		}
		for _, key := range b.contended {
			intent := intentKey(key, b.priority)
			touch := executor.TouchOp(intent, lockTTL.Milliseconds())
			touches = append(touches, executor.ConditionalOp(kv.Exists(intent), touch))
		}
	}
	if len(touches) == 0 {
		return func() {}
	}

	// The first renewal must come within the shortest TTL that they can have got.
	first := min(intentTTLFor(r.roundTime)/2, renewalInterval)
	ctx, stop := context.WithTimeout(routing.WithWantedFunc(r.ctx, nil), maxRenewalTime)
	r.runner.running.Go(func() {
		for pause := first; wake.Sleep(ctx, pause) == nil; pause = renewalInterval {
			_, _ = r.env.Txn(ctx, &kv.Txn{Map: r.mapID, Then: touches}) // At worst, the program has another conflict.
		}
	})
	return stop
}

// appendReleases appends the operations that delete b's intents.
func (r *intents) appendReleases(ops []kv.Op, b *batch) []kv.Op {
	for _, key := range b.contended {
		intent := intentKey(key, b.priority)
		if r.isListed(intent) && !r.released[intent] {
			ops = append(ops, kv.Op{Kind: kv.OpDelete, Key: intent})
			r.released[intent] = true
		}
	}
	return ops
}
