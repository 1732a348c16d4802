package understudy

import (
	"time"

	"understudy.example/pkg/kv"
)

// Condition is something that must hold for a key.
type Condition = kv.Cond

// Conditions are the first half of a transaction.
type Conditions []Condition

// If begins a transaction for [Client.Txn] with conditions, on any keys of one map:
//
//	If(Unchanged(from, revision), Absent(to)).Then(Delete(from), Put(to, value))
//
// Succeeded in the result tells whether all of them held. If not, nothing was changed.
func If(conditions ...Condition) Conditions { return conditions }

// Then returns the transaction that makes all changes at one revision. It may change each key once.
func (c Conditions) Then(changes ...kv.Op) kv.Txn { return kv.Txn{If: c, Then: changes} }

// Unchanged holds if the key was last written at the revision, as [Entry] has it and [Client.Put]
// returns it. A key that does not exist has the revision 0.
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

// Put is the change that sets the value of a key.
func Put(key string, value []byte) kv.Op { return PutFor(key, value, 0) }

// PutFor is [Put] for a key that is deleted after a time, as with [TTL].
func PutFor(key string, value []byte, ttl time.Duration) kv.Op {
	return kv.Op{Kind: kv.OpPut, Key: key, Value: string(value), TTL: ttl}
}

// Delete is the change that removes a key, if it exists.
func Delete(key string) kv.Op { return kv.Op{Kind: kv.OpDelete, Key: key} }
