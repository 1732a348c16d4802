package understudy

import (
	"time"

	"understudy.example/pkg/kv"
)

// Condition is a condition of a transaction. [Unchanged], [HasValue], [Present] and [Absent] return the usual
// ones.
type Condition = kv.Cond

// Conditions is the result of [If]. [Conditions.Then] completes it to a transaction.
type Conditions []Condition

// If begins a transaction for [Client.Txn]. The conditions can concern any keys of the map:
//
//	If(Unchanged(from, revision), Absent(to)).Then(Delete(from), Put(to, value))
//
// The field Succeeded of the result reports whether all conditions held. If not, nothing was changed.
func If(conditions ...Condition) Conditions { return conditions }

// Then returns a transaction that makes all changes atomically, at one revision, if the conditions hold. [Put],
// [PutFor] and [Delete] return the changes. A transaction must not change a key twice.
func (c Conditions) Then(changes ...kv.Op) kv.Txn { return kv.Txn{If: c, Then: changes} }

// Unchanged holds if the key was last written at the revision, which is that of an [Entry] or the result of
// [Client.Put]. A key that does not exist has the revision 0.
func Unchanged(key string, revision Revision) Condition {
	return kv.Cond{Key: key, Target: kv.TargetMod, Is: kv.Equal, Numbers: []uint64{uint64(revision)}}
}

// HasValue holds if the key exists and has the value.
func HasValue(key string, value []byte) Condition {
	return kv.Cond{Key: key, Target: kv.TargetValue, Is: kv.Equal, Value: string(value)}
}

// Present holds if the key exists.
func Present(key string) Condition { return kv.Exists(key) }

// Absent holds if the key does not exist.
func Absent(key string) Condition { return kv.Absent(key) }

// Put returns the change that sets the value of a key, for [Conditions.Then].
func Put(key string, value []byte) kv.Op {
	return kv.Op{Kind: kv.OpPut, Key: key, Value: string(value)}
}

// PutFor is like [Put], but the key expires after ttl, as with [TTL]. A ttl of 0 makes the transaction fail.
func PutFor(key string, value []byte, ttl time.Duration) kv.Op {
	return kv.Op{Kind: kv.OpPut, Key: key, Value: string(value), TTL: requestedTTL(ttl)}
}

// Delete returns the change that removes a key, for [Conditions.Then]. A missing key is not an error.
func Delete(key string) kv.Op { return kv.Op{Kind: kv.OpDelete, Key: key} }
