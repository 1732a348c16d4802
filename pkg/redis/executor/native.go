package executor

import (
	"slices"
	"time"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/redis/resp"
)

// Translation is a command as native operations, which need one round trip and cannot conflict.
type Translation struct {
	Ops   []kv.Op
	Reply func(results []kv.OpResult) resp.Reply // has a result for each operation
}

// NeedsPages is the result of [Translation.Reply] for a read that has found a large string. The command then runs again.
type NeedsPages struct{}

// OpsFor returns one operation of a kind for each key.
func OpsFor(kind kv.OpKind, keys []string) []kv.Op {
	ops := make([]kv.Op, len(keys))
	for i, key := range keys {
		ops[i] = kv.Op{Kind: kind, Key: key}
	}
	return ops
}

// AppendReads appends a read of each key. The results include the deadlines, without which they could not be cached.
func AppendReads(ops []kv.Op, keys []string) []kv.Op {
	ops = slices.Grow(ops, len(keys))
	for _, key := range keys {
		ops = append(ops, kv.Op{Kind: kv.OpRange, Key: key, Precise: true})
	}
	return ops
}

// PutOp returns a put with a TTL in milliseconds. If that is 0, the key becomes permanent.
func PutOp(key, value string, ttl int64) kv.Op {
	return kv.Op{Kind: kv.OpPut, Key: key, Value: value, TTL: time.Duration(ttl) * time.Millisecond, Precise: ttl != 0}
}

// TouchOp is like [PutOp], but keeps the value of a key that must exist.
func TouchOp(key string, ttl int64) kv.Op { return Expiry{TTL: ttl}.Touch(key) }

// ConditionalOp returns a nested transaction, whose result reports whether the condition held.
func ConditionalOp(condition kv.Cond, then ...kv.Op) kv.Op {
	return NestedOp(&kv.Txn{If: []kv.Cond{condition}, Then: then})
}

// NestedOp returns the operation that runs t.
func NestedOp(t *kv.Txn) kv.Op { return kv.Op{Kind: kv.OpTxn, Txn: t} }
