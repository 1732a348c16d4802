package redis

import (
	"math"

	"understudy.example/pkg/kv"
)

// version identifies the stored state of a key. The revision is not enough, because a touch changes only the deadline.
type version struct {
	revision kv.Revision // 0 if the key is missing
	deadline kv.Instant
}

// versionChanged replaces the version of a watched key that is known to have changed. No stored key has it.
var versionChanged = version{revision: math.MaxUint64}

// item is a key as the programs of a group have left it so far. They all take effect at one instant, their commit, so
// no time passes between them.
type item struct {
	key          string
	stored       version
	isUndeclared bool // the key was read later than the group's snapshot

	exists bool
	value  string
	ttl    int64 // milliseconds, or 0 for a permanent key

	writes       int // number of modifications
	valueChanged bool
	ttlChanged   bool

	user   *execution // the latest to access the item
	ticket ticket     // the oldest among the jobs that have modified it
}

// newItem returns the item for the result of a precise read.
func newItem(key string, result kv.OpResult) *item {
	it := &item{key: key}
	if len(result.Entries) == 0 {
		return it
	}

	entry := result.Entries[0]
	it.stored = version{entry.Mod, result.Expiry.Deadline}
	it.exists = true
	it.value = entry.Value
	if it.stored.deadline != 0 {
		it.ttl = max(1, result.Expiry.Remaining().Milliseconds())
	}
	return it
}

// differsFrom reports whether the key has changed since it had version v, including by programs of this group.
func (i *item) differsFrom(v version) bool { return i.stored != v || i.writes > 0 }

// reply returns the value, or nil if the key is missing.
func (i *item) reply() reply {
	if !i.exists {
		return nil
	}
	return i.value
}

// store sets the value and keeps the TTL.
func (i *item) store(value string) {
	i.exists = true
	i.value = value
	i.valueChanged = true
	i.writes++
}

// replace sets the value and makes the key permanent.
func (i *item) replace(value string) {
	i.store(value)
	i.setTTL(0)
}

func (i *item) remove() {
	if i.exists {
		i.replace("")
		i.exists = false
	}
}

// expire sets the TTL of an existing key, or removes the key if ttl is 0.
func (i *item) expire(ttl int64) {
	if ttl == 0 {
		i.remove()
	} else {
		i.setTTL(ttl)
	}
}

func (i *item) persist() {
	if i.ttl != 0 {
		i.setTTL(0)
	}
}

func (i *item) setTTL(ttl int64) {
	i.ttl = ttl
	i.ttlChanged = true
	i.writes++
}

// appendUnchanged appends the conditions that the stored key has not changed. A key that has expired fails them too.
func (i *item) appendUnchanged(conditions []kv.Cond) []kv.Cond {
	equals := func(target kv.Target, n uint64) kv.Cond {
		return kv.Cond{Key: i.key, Target: target, Numbers: []uint64{n}}
	}

	conditions = append(conditions, equals(kv.TargetMod, uint64(i.stored.revision)))
	if i.stored.deadline != 0 { // A key's first deadline does change its revision.
		conditions = append(conditions, equals(kv.TargetDeadline, uint64(i.stored.deadline)))
	}
	return conditions
}

// appendWrite appends the operation, if any, that gives the stored key the item's state.
func (i *item) appendWrite(ops []kv.Op) []kv.Op {
	existed := i.stored.revision != 0
	switch {
	case i.writes == 0 || (!i.exists && !existed):
		return ops
	case !i.exists:
		return append(ops, kv.Op{Kind: kv.OpDelete, Key: i.key})
	case !i.valueChanged:
		return append(ops, touchOp(i.key, i.ttl))
	case !i.ttlChanged && existed:
		return append(ops, kv.Op{Kind: kv.OpPut, Key: i.key, Value: i.value, KeepLease: true})
	}
	return append(ops, putOp(i.key, i.value, i.ttl))
}
