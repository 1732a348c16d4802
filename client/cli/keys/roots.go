package keys

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/kv/redisformat"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/redis/collection"
	"understudy.example/pkg/understudy"
)

const copyAdvice = "copy it with Redis's COPY, or restore it with understudy backup restore and --key"

// Commit executes a transaction that stores values from the user. It changes nothing if that would store the root of a
// Redis collection without its pages, or take the pages of another key.
// In the result, the checks precede the operations. Only puts have any.
//
// The checks are part of the transaction. Reading first would race with a rename, and would make a retry send a different
// request, which --idempotency-key forbids.
func Commit(ctx context.Context, c *understudy.Client, t kv.Txn, idempotencyKey IdempotencyFlag) (*kv.TxnResult, error) {
	ctx = collection.WithRawAccess(ctx)
	assertions, err := rootAssertions(t.Then)
	if err != nil {
		return nil, err
	}
	if err := sweep(ctx, c, assertions); err != nil {
		return nil, fmt.Errorf("delete unused pages: %w", err)
	}

	var checks []kv.Op
	for i, a := range assertions {
		checks = append(checks, a.op(i))
	}
	t.Then = append(checks, t.Then...)

	res, err := c.Txn(ctx, t, idempotencyKey.Option())
	if problem.CodeOf(err) != problem.KeyNotFound {
		return res, err
	}

	for _, a := range assertions {
		if violation := a.check(ctx, c); violation != nil {
			return nil, violation
		}
	}
	return nil, err
}

// assertion requires that a live key has a value.
type assertion struct {
	key, value string
	isOwner    bool // key is an owner record, which may also be missing
}

// op returns an operation that fails its whole transaction unless a holds. Conditions alone cannot express "missing or
// equal" for several keys, so it updates a key that never exists. index makes that key unique.
func (a assertion) op(index int) kv.Op {
	fail := []kv.Op{{Kind: kv.OpPut, Key: fmt.Sprint(redisformat.AssertionPrefix, index), KeepLease: true}}
	condition := kv.Cond{Key: a.key, Target: kv.TargetValue, Operator: kv.Equal, Value: a.value}
	if !a.isOwner {
		return kv.Op{Kind: kv.OpTxn, Txn: &kv.Txn{If: []kv.Cond{condition}, Else: fail}}
	}

	condition.Operator = kv.NotEqual // It is false for a missing key.
	return kv.Op{Kind: kv.OpTxn, Txn: &kv.Txn{If: []kv.Cond{condition}, Then: fail}}
}

// check explains why a does not hold, or returns nil if it does.
func (a assertion) check(ctx context.Context, c *understudy.Client) error {
	live, err := c.Get(ctx, a.key)
	isMissing := errors.Is(err, understudy.ErrNotFound)
	switch {
	case err != nil && !isMissing:
		return err
	case a.isOwner && !isMissing && string(live.Value) != a.value:
		return problem.Errorf(problem.PreconditionFailed, "the pages of the Redis collection %s now belong to %s, "+
			"so nothing was changed: delete that key or rename it back, "+
			"or use understudy backup restore and --key", kv.Quote(a.value), kv.Quote(string(live.Value)))
	case !a.isOwner && string(live.Value) != a.value:
		return problem.Errorf(problem.PreconditionFailed, "the value for %s is only the root of a Redis collection, "+
			"whose pages belong to another key, map or version, so nothing was changed: %s", kv.Quote(a.key), copyAdvice)
	}
	return nil
}

// sweep deletes the owner records that violate assertions, and their pages, if the keys that they name no longer have
// their roots. Proxies do the same, but only some time after such a key is deleted. It cannot wait for the transaction to
// fail, because that outcome is final for its idempotency key.
func sweep(ctx context.Context, c *understudy.Client, assertions []assertion) error {
	owners := slices.DeleteFunc(slices.Clone(assertions), func(a assertion) bool { return !a.isOwner })
	if len(owners) == 0 {
		return nil
	}

	var reads, deletions []kv.Op
	for _, a := range owners {
		reads = append(reads, kv.Op{Kind: kv.OpRange, Key: a.key})
	}
	res, err := c.Txn(ctx, kv.Txn{Then: reads})
	if err != nil {
		return err
	}

	for i, a := range owners {
		live := res.Op(i).Entries
		if len(live) == 0 || live[0].Value == a.value {
			continue
		}

		scope, _ := parseOwnerRecord(a.key)
		isUnchanged := kv.Cond{Key: a.key, Target: kv.TargetValue, Operator: kv.Equal, Value: live[0].Value}
		deletion := kv.Op{Kind: kv.OpTxn, Txn: &kv.Txn{If: []kv.Cond{isUnchanged}, Then: scope.DeleteOps()}}
		unlessOwned := &kv.Txn{If: scope.IsOwnedBy(live[0].Value), Else: []kv.Op{deletion}}
		deletions = append(deletions, kv.Op{Kind: kv.OpTxn, Txn: unlessOwned})
	}
	if len(deletions) > 0 {
		_, err = c.Txn(ctx, kv.Txn{Then: deletions})
	}
	return err
}

// rootAssertions returns what must hold for the puts among ops to leave every collection whole, in a deterministic order.
func rootAssertions(ops []kv.Op) (assertions []assertion, _ error) {
	puts := map[string]string{}
	addPuts(puts, ops)

	for _, key := range slices.Sorted(maps.Keys(puts)) {
		value := puts[key]
		if redisformat.IsInternal(key) {
			if _, ok := parseOwnerRecord(key); ok {
				assertions = append(assertions, assertion{key: key, value: value, isOwner: true})
			}
			continue
		}

		decoded, err := collection.Decode(key, value)
		switch c := decoded.Collection; {
		case err != nil:
			return nil, fmt.Errorf("the value for %s is an unreadable Redis collection: %w", kv.Quote(key), err)
		case collection.IsRootOfOtherKey(key, value):
			return nil, problem.Errorf(problem.PreconditionFailed, "the value for %s is the root of another key's "+
				"Redis collection, so nothing was changed: %s", kv.Quote(key), copyAdvice)
		case c != nil && c.HasPages() && !includesPages(puts, key, c):
			assertions = append(assertions, assertion{key: key, value: value}) // Only the live root has live pages.
		}
	}
	return assertions, nil
}

// addPuts adds the keys and values that ops may put, including those of nested transactions.
func addPuts(puts map[string]string, ops []kv.Op) {
	for _, op := range ops {
		if op.Kind == kv.OpPut {
			puts[op.Key] = op.Value
		}
		if op.Kind == kv.OpTxn {
			addPuts(puts, op.Txn.Then)
			addPuts(puts, op.Txn.Else)
		}
	}
}

func parseOwnerRecord(key string) (_ collection.Scope, ok bool) {
	for database := range redisformat.NumDatabases {
		if scope, ok := collection.ParseOwnerKey(redisformat.DatabaseFolder(database), key); ok {
			return scope, true
		}
	}
	return collection.Scope{}, false
}

// includesPages reports whether puts has the owner record and all pages of c, which is the value of key.
func includesPages(puts map[string]string, key string, c *collection.Collection) bool {
	scope := collection.Scope{Folder: redisformat.FolderOf(key), ID: c.ID()}
	seen := map[collection.PageName]bool{}

	for queue := c.Refs(); len(queue) > 0; queue = queue[1:] {
		ref := queue[0]
		page, err := collection.DecodePage(puts[scope.PageKey(ref.Name)])
		if err != nil || !ref.Matches(page) || seen[ref.Name] {
			return false
		}

		seen[ref.Name] = true
		queue = append(queue, page.Refs(scope.ID)...)
	}
	return puts[scope.OwnerKey()] == key
}
