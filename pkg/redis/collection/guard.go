package collection

import (
	"cmp"
	"context"
	"strings"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/kv/redisformat"
	"understudy.example/pkg/problem"
)

// Guard is the [kv.Service] behind HTTP, etcd and the Go library, whose clients know nothing of this format. It rejects the
// writes that would corrupt a collection, and the reads that would take a root for a value. Listings and watches pass,
// because one collection must not hide the other keys of a range.
type Guard struct{ kv.Service }

type rawKey struct{}

// WithRawAccess exempts the requests of a context from [Guard], for a caller that understands this format.
func WithRawAccess(ctx context.Context) context.Context {
	return context.WithValue(ctx, rawKey{}, true)
}

// unlessRaw returns err unless ctx is exempt.
func unlessRaw(ctx context.Context, err error) error {
	if err == nil || ctx.Value(rawKey{}) != nil {
		return nil
	}
	return err
}

// Range implements [kv.Service].
func (g Guard) Range(ctx context.Context, r *kv.RangeRequest) (*kv.RangeResult, error) {
	res, err := g.Service.Range(ctx, r)
	if err != nil || r.End != "" || r.WithTTLs { // The latter is how a TTL is read.
		return res, err
	}

	if err := unlessRaw(ctx, checkValues(res.Entries)); err != nil {
		res.Close()
		return nil, err
	}
	return res, nil
}

// Txn implements [kv.Service]. A transaction that has changed a value returns what it has read, because an error would
// deny that.
func (g Guard) Txn(ctx context.Context, t *kv.Txn) (*kv.TxnResult, error) {
	if err := unlessRaw(ctx, checkWrites(t)); err != nil {
		return nil, err
	}

	res, err := g.Service.Txn(ctx, t)
	if err != nil {
		return nil, err
	}

	hasChanged, err := checkResults(t, &res.Outcome)
	if err = unlessRaw(ctx, err); err != nil && !hasChanged {
		return nil, err
	}
	return res, nil
}

// checkResults applies [checkValues] to the single keys that a transaction has read or touched. It also reports whether the
// transaction has executed any other kind of write.
func checkResults(t *kv.Txn, outcome *kv.Outcome) (hasChanged bool, err error) {
	ops := t.Else
	if outcome.Succeeded {
		ops = t.Then
	}

	for i := range ops {
		switch op, result := &ops[i], outcome.Op(i); {
		case op.Kind == kv.OpTxn && result.Txn != nil:
			nestedChange, nestedErr := checkResults(op.Txn, result.Txn)
			hasChanged = hasChanged || nestedChange
			err = cmp.Or(err, nestedErr)
		case op.Kind == kv.OpRange && op.End != "":
		case op.Kind == kv.OpRange, op.KeepValue && len(ops) == 1:
			err = cmp.Or(err, checkValues(result.Entries))
		default:
			hasChanged = true
		}
	}
	return hasChanged, err
}

// checkValues returns an error if one of the entries is a root.
func checkValues(entries []*kv.Entry) error {
	for _, e := range entries {
		if redisformat.IsRoot(e.Key, e.Value) {
			return problem.Errorf(problem.WrongType,
				"key %s holds a Redis collection or large string: read it with a Redis client, or with understudy get", kv.Quote(e.Key))
		}
	}
	return nil
}

// CheckWritable returns a forbidden error if key is internal. One stray write there could destroy a collection.
func CheckWritable(key string) error {
	if redisformat.IsInternal(key) {
		return problem.Errorf(problem.Forbidden, "key %s is internal to the Redis layer: use a Redis client", kv.Quote(key))
	}
	return nil
}

// checkWrites returns an error if t could corrupt a collection.
func checkWrites(t *kv.Txn) (err error) {
	for _, ops := range [][]kv.Op{t.Then, t.Else} {
		for i := 0; i < len(ops) && err == nil; i++ {
			switch op := &ops[i]; {
			case op.Kind == kv.OpTxn && op.Txn != nil:
				err = checkWrites(op.Txn)
			case op.Kind == kv.OpDelete && op.End != "":
				err = checkDeletion(op.Key, op.End)
			case op.Kind == kv.OpPut || op.Kind == kv.OpDelete:
				err = cmp.Or(CheckWritable(op.Key), checkSelfContained(op.Key, op.Value))
			}
		}
	}
	return err
}

// checkDeletion returns an error if a range includes internal keys. It allows the whole map, which leaves no root without
// its pages.
func checkDeletion(start, end string) error {
	first := max(start, redisformat.ReservedPrefix)
	isOutside := !strings.HasPrefix(first, redisformat.ReservedPrefix) || !kv.Covers(start, end, first)
	isWholeMap := start <= kv.NoEnd && end == kv.NoEnd
	if isOutside || isWholeMap {
		return nil
	}

	if folder := redisformat.FolderOf(first); folder != "" && end != kv.NoEnd && end <= kv.PrefixEnd(folder.KeyPrefix()) {
		return nil
	}
	return problem.Errorf(problem.Forbidden, "the range includes internal keys under %s: narrow it", redisformat.ReservedPrefix)
}

// checkSelfContained returns an error if value is a root that needs pages, or belongs to another key. A client can have got
// one from a listing.
func checkSelfContained(key, value string) error {
	if !strings.HasPrefix(value, redisformat.Marker) {
		return nil
	}

	decoded, err := Decode(key, value)
	if err == nil && (decoded.Collection == nil || !decoded.Collection.HasPages()) && !IsRootOfOtherKey(key, value) {
		return nil
	}
	return problem.Errorf(problem.WrongType,
		"the value for %s is only the root of a Redis collection: copy that with Redis's COPY", kv.Quote(key))
}

// IsRootOfOtherKey reports whether value is a root except for its checksum, which covers the key. Redis clients would get
// its bytes as a string.
func IsRootOfOtherKey(key, value string) bool {
	if len(value) < redisformat.HeaderBytes || redisformat.CollectionID(value) == "" || redisformat.IsRoot(key, value) {
		return false
	}
	decoded, err := Decode(key, WithID(key, value, 0))
	return err == nil && decoded.Collection != nil
}
