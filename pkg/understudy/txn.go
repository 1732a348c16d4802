package understudy

import (
	"strconv"
	"time"

	"understudy.example/pkg/kv"
)

// Condition is a transaction condition. [Unchanged], [HasValue], [Present] and [Absent] construct the common ones.
type Condition = kv.Cond

// Conditions is a partial transaction returned by [If]. Complete it with [Conditions.Then].
type Conditions []Condition

// If starts building a transaction for [Client.Txn]. The conditions may refer to any keys in the map:
//
//	If(Unchanged(from, revision), Absent(to)).Then(Delete(from), Put(to, value))
//
// The result's Succeeded field reports whether all conditions were met. If they were not, nothing is modified.
func If(conditions ...Condition) Conditions { return conditions }

// Then returns a transaction that applies changes atomically, at a single revision, if the conditions are met.
// Construct the changes with [Put], [PutFor], [Increment] and [Delete]. A transaction must not modify the same key twice.
func (c Conditions) Then(changes ...kv.Op) kv.Txn { return kv.Txn{If: c, Then: changes} }

// Unchanged returns a condition that is true if key was last written at revision, as reported by an [Entry] or by
// [Client.Put]. A nonexistent key has revision 0.
func Unchanged(key string, revision Revision) Condition {
	return kv.Cond{Key: key, Target: kv.TargetMod, Operator: kv.Equal, Numbers: []uint64{uint64(revision)}}
}

// HasValue returns a condition that is true if key exists and is set to value.
func HasValue(key string, value []byte) Condition {
	return kv.Cond{Key: key, Target: kv.TargetValue, Operator: kv.Equal, Value: string(value)}
}

// Present returns a condition that is true if key exists.
func Present(key string) Condition { return kv.Exists(key) }

// Absent returns a condition that is true if key does not exist.
func Absent(key string) Condition { return kv.Absent(key) }

// Put returns an operation that sets key to value, for use with [Conditions.Then].
func Put(key string, value []byte) kv.Op {
	return kv.Op{Kind: kv.OpPut, Key: key, Value: string(value)}
}

// PutFor is like [Put], but the key expires after ttl, as with [TTL]. A zero ttl makes the transaction fail.
func PutFor(key string, value []byte, ttl time.Duration) kv.Op {
	return kv.Op{Kind: kv.OpPut, Key: key, Value: string(value), TTL: requestedTTL(ttl)}
}

// Increment returns an operation that adds delta to the counter at key, as [Client.Increment] does. The sum is in the
// Number field of the operation's result. If the transaction has several operations, check the result's Truncated field
// first, because the response to a retry can omit the sums.
func Increment(key string, delta int64) kv.Op {
	return kv.Op{Kind: kv.OpPut, Key: key, Value: strconv.FormatInt(delta, 10), Increment: true}
}

// Delete returns an operation that removes key, for use with [Conditions.Then]. A missing key is not an error.
func Delete(key string) kv.Op { return kv.Op{Kind: kv.OpDelete, Key: key} }
