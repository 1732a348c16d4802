package understudy

import (
	"cmp"
	"context"
	"iter"
	"maps"
	"slices"
	"time"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/sys/wake"
)

// Entry is a key/value pair.
type Entry struct {
	Key      string
	Value    []byte
	Revision Revision // revision of the key's last write; see IfRevision and Unchanged
	IsPrefix bool     // the entry is a folder, with neither a value nor a revision; see Delimiter
}

func newEntry(e *kv.Entry) Entry { return Entry{Key: e.Key, Value: []byte(e.Value), Revision: e.Mod} }

// Get returns the entry for key, or [ErrNotFound] if the key does not exist.
func (c *Client) Get(ctx context.Context, key string, options ...ReadOption) (Entry, error) {
	res, err := c.read(ctx, &kv.RangeRequest{Key: key}, options)
	if err != nil {
		return Entry{}, err
	}
	defer res.Close()
	if len(res.Entries) == 0 {
		return Entry{}, notFound(key)
	}
	return newEntry(res.Entries[0]), nil
}

func notFound(key string) error { return newRequestError(kv.NotFound(key)) }

// maxListLimit is the maximum number of entries returned by one List call.
const maxListLimit = 1000

// List returns a page of up to limit entries whose keys start with prefix, in key order. A limit outside the range 1 to
// 1,000 is treated as 1,000. Use [Delimiter] to list by folder.
//
// Pass an empty after for the first page, and the returned next for each subsequent page. next is empty on the last
// page. Each page is consistent, but the map may change between calls; use [Client.Scan] to read a whole range at one
// revision.
func (c *Client) List(
	ctx context.Context, prefix, after string, limit int, options ...ListOption,
) (entries []Entry, next string, err error) {
	o, err := applyOptions(options)
	if err != nil {
		return nil, "", c.annotate(ctx, err)
	}
	if limit <= 0 || limit > maxListLimit {
		limit = maxListLimit
	}

	r := kv.RangeRequest{Key: prefix, End: kv.PrefixEnd(prefix), Limit: limit, Prefix: prefix, Delimiter: o.delimiter}
	if after != "" {
		r.StartAfter(after)
	}
	if r.Delimiter != "" {
		return c.listFolder(ctx, &r, o)
	}

	// Request one extra entry to detect whether another page follows.
	r.Limit++
	all, err := c.readAll(ctx, r, o)
	if len(all) > limit {
		all = all[:limit]
		next = all[limit-1].Key
	}
	for _, e := range all {
		entries = append(entries, newEntry(e))
	}
	return entries, next, err
}

// listFolder implements [Client.List] for a request with a delimiter, whose response is a single page.
func (c *Client) listFolder(
	ctx context.Context, r *kv.RangeRequest, o callOptions,
) (entries []Entry, next string, err error) {
	res, err := c.readWith(ctx, r, o)
	if err != nil {
		return nil, "", err
	}
	defer res.Close()

	for _, e := range res.Entries {
		if folder, ok := r.Folder(e.Key); ok {
			entries = append(entries, Entry{Key: folder, IsPrefix: true})
		} else {
			entries = append(entries, newEntry(e))
		}
		if res.More {
			next = e.Key
		}
	}
	return entries, next, nil
}

// Scan returns an iterator over the entries whose keys start with prefix, in key order. All entries are read at the
// same revision, even across a failover. They are fetched in small pages, so the range can be of any size.
//
// Iteration stops after an error. The error code is [problem.Compacted] if the revision was compacted before the
// iteration finished; see [At].
func (c *Client) Scan(ctx context.Context, prefix string, options ...ReadOption) iter.Seq2[Entry, error] {
	return func(yield func(Entry, error) bool) {
		res, err := c.read(ctx, &kv.RangeRequest{Key: prefix, End: kv.PrefixEnd(prefix)}, options)
		if err != nil {
			yield(Entry{}, err)
			return
		}
		defer res.Close()
		for !res.Last() {
			entries, err := res.Next(ctx)
			if err != nil {
				yield(Entry{}, c.annotate(ctx, err))
				return
			}
			for _, e := range entries {
				if !yield(newEntry(e), nil) {
					return
				}
			}
		}
	}
}

// State returns the map's entire contents at a single revision. The result must fit in memory; use [Client.Scan] for
// large maps.
func (c *Client) State(ctx context.Context, options ...ReadOption) (map[string]string, error) {
	o, err := applyOptions(options)
	if err != nil {
		return nil, c.annotate(ctx, err)
	}

	entries, err := c.readAll(ctx, kv.RangeRequest{End: kv.NoEnd}, o)
	state := make(map[string]string, len(entries))
	for _, e := range entries {
		state[e.Key] = e.Value
	}
	return state, err
}

// read applies options to r, sends it, and returns the first page of the response. The caller must close the result.
func (c *Client) read(ctx context.Context, r *kv.RangeRequest, options []ReadOption) (*kv.RangeResult, error) {
	o, err := applyOptions(options)
	if err != nil {
		return nil, c.annotate(ctx, err)
	}
	return c.readWith(ctx, r, o)
}

// readWith is like read, but takes options that have already been resolved.
func (c *Client) readWith(ctx context.Context, r *kv.RangeRequest, o callOptions) (*kv.RangeResult, error) {
	r.Map = c.id
	r.Consistency = o.consistency
	r.MinRevision = o.revision
	r.At = o.at

	if r.End == kv.NoEnd {
		r.Key = max(r.Key, o.start)
	} else {
		r.Key = max(r.Key, min(o.start, r.End)) // A single key has an empty End.
	}

	res, err := c.service.Range(ctx, r)
	if err != nil {
		return nil, c.annotate(ctx, err)
	}
	return res, nil
}

// readAll returns every entry in a range at a single revision. If a later page fails, for example because the revision
// was compacted, it restarts the read until the request timeout expires.
func (c *Client) readAll(ctx context.Context, r kv.RangeRequest, o callOptions) ([]*kv.Entry, error) {
	start := time.Now()
	for {
		entries, interrupted, err := c.readAllOnce(ctx, r, o)
		if !interrupted || c.ctx.Err() != nil || time.Since(start) >= c.requestTimeout() {
			return entries, err
		}
		if wake.Sleep(ctx, retryDelay) != nil {
			return entries, err
		}
	}
}

// readAllOnce makes a single attempt for readAll. interrupted reports whether the error occurred after the first page.
func (c *Client) readAllOnce(
	ctx context.Context, r kv.RangeRequest, o callOptions,
) (all []*kv.Entry, interrupted bool, err error) {
	res, err := c.readWith(ctx, &r, o)
	if err != nil {
		return nil, false, err
	}
	defer res.Close()
	for {
		entries, err := res.Next(ctx)
		if err != nil {
			interruptErr := problem.Errorf(problem.NoPrimary, "response was interrupted: %v", err)
			return nil, true, c.annotate(ctx, newRequestError(interruptErr))
		}
		if len(entries) == 0 {
			return all, false, nil
		}
		all = append(all, entries...)
	}
}

// Put sets key to value and returns the revision of the write. The caller must not modify value until Put returns. Use
// [IfRevision], [IfAbsent] or [IfPresent] to make the write conditional, and [TTL] to make the key expire. Without
// [TTL] or [KeepTTL], the key loses any TTL that it had.
func (c *Client) Put(ctx context.Context, key string, value []byte, options ...PutOption) (Revision, error) {
	res, err := writeKey(ctx, c, kv.Op{Kind: kv.OpPut, Key: key, Value: string(value)}, options)
	if err != nil {
		return 0, err
	}
	return res.Revision, nil
}

// Increment atomically adds delta to the decimal integer stored at key, and returns the sum. A missing key counts as 0.
// Like every write, it is applied exactly once, even across a failover. [TTL] applies only if the call creates the key.
//
// It fails with code bad_request, and changes nothing, if the value or the sum is not a signed 64-bit integer.
func (c *Client) Increment(ctx context.Context, key string, delta int64, options ...IncrementOption) (int64, error) {
	res, err := writeKey(ctx, c, Increment(key, delta), options)
	if err != nil {
		return 0, err
	}
	return res.Op(0).Number, nil
}

// Touch returns the entry for key and sets its TTL to ttl, rounded up to seconds. It returns [ErrNotFound] if the key
// does not exist, and requires write permission.
//
// If the key was written with a [TTL], its revision does not change and watches see no event, so Touch does not break
// a concurrent [IfRevision]. Any other key is rewritten once. The TTL may start well before Touch returns, so do not use
// it to hold a lock.
func (c *Client) Touch(ctx context.Context, key string, ttl time.Duration, options ...WriteOption) (Entry, error) {
	op := kv.Op{Kind: kv.OpPut, Key: key, TTL: requestedTTL(ttl), KeepValue: true, Prev: true}
	res, err := writeKey(ctx, c, op, options)
	if err != nil {
		return Entry{}, err
	}

	entries := res.Op(0).Entries
	if len(entries) == 0 { // The write was a retry, and the deduplication cache did not retain the entry.
		return c.Get(ctx, key)
	}
	return newEntry(entries[0]), nil
}

// TTL returns the time until key expires, rounded down to milliseconds. For a key with a lease, it is a lower bound.
// expires is false if the key has no TTL. It returns [ErrNotFound] if the key does not exist.
func (c *Client) TTL(ctx context.Context, key string) (remaining time.Duration, expires bool, err error) {
	res, err := kv.ReadTTL(ctx, c.service, c.id, key)
	if err != nil {
		return 0, false, c.annotate(ctx, err)
	}
	return res.Remaining, res.Expires, nil
}

// DeletePrefix atomically removes all keys that start with prefix, and returns their number. It rejects an empty prefix,
// so that an unset variable cannot empty the map. In rare cases, the response to a retry omits the number, which is then 0.
func (c *Client) DeletePrefix(ctx context.Context, prefix string, options ...WriteOption) (int, error) {
	if prefix == "" {
		return 0, newRequestError(problem.Errorf(problem.BadRequest, "the prefix is empty: to delete all keys, use Txn"))
	}

	op := kv.Op{Kind: kv.OpDelete, Key: prefix, End: kv.PrefixEnd(prefix)}
	res, err := c.Txn(ctx, kv.Txn{Then: []kv.Op{op}}, options...)
	if err != nil {
		return 0, err
	}
	return res.Op(0).Count, nil
}

// Delete removes key. It returns [ErrNotFound] if the key does not exist, or [ErrPrecondition] if a condition such as
// [IfRevision] is not met.
func (c *Client) Delete(ctx context.Context, key string, options ...DeleteOption) error {
	res, err := writeKey(ctx, c, kv.Op{Kind: kv.OpDelete, Key: key}, options)
	if err != nil {
		return err
	}
	if res.Op(0).Count == 0 {
		return notFound(key)
	}
	return nil
}

// Update atomically sets each key in changes to its value, or deletes the key if the value is nil, and returns the
// map's resulting revision. Use [Client.Txn] for conditions and expiring keys.
func (c *Client) Update(ctx context.Context, changes map[string]*string, options ...WriteOption) (Revision, error) {
	t := kv.Txn{}
	for _, key := range slices.Sorted(maps.Keys(changes)) {
		if value := changes[key]; value != nil {
			t.Then = append(t.Then, kv.Op{Kind: kv.OpPut, Key: key, Value: *value})
		} else {
			t.Then = append(t.Then, kv.Op{Kind: kv.OpDelete, Key: key})
		}
	}
	res, err := c.Txn(ctx, t, options...)
	if err != nil {
		return 0, err
	}
	return res.Revision, nil
}

// Txn executes a transaction atomically. It runs t.Then if every condition in t.If is met, and t.Else otherwise. Use
// [If] to build common transactions. A failed condition is not an error, so the caller must check the result's
// Succeeded field.
//
// Leave t.Map and t.ID unset; the client fills them in. Txn fails with code bad_request if t.ID is set, t.Map refers to
// a different map, or [IdempotencyKey] is used with a read-only transaction. The caller must not modify t's slices
// until Txn returns.
func (c *Client) Txn(ctx context.Context, t kv.Txn, options ...WriteOption) (*kv.TxnResult, error) {
	o, err := applyOptions(options)
	switch {
	case err != nil:
	case t.Map != 0 && t.Map != c.id:
		err = problem.Errorf(problem.BadRequest, "transaction is for a different map: use the client returned by Map")
	case !t.ID.IsZero():
		err = problem.Errorf(problem.BadRequest, "transaction ID must be empty: use the IdempotencyKey option")
	case t.IsCall():
		err = problem.Errorf(problem.BadRequest, "only the local proxy can send calls")
	case t.AllowReadLease:
		err = problem.Errorf(problem.BadRequest, "only the local proxy can use read leases: leave AllowReadLease unset")
	case !o.id.IsZero() && !t.Writes() && len(t.If)+len(t.Then)+len(t.Else) > 0:
		err = problem.Errorf(problem.BadRequest,
			"read-only transactions are not deduplicated: omit the idempotency key")
	default:
		return c.txn(ctx, &t, o)
	}
	return nil, c.annotate(ctx, err)
}

// writeKey executes a single-key operation, subject to the conditions in options. A failed condition is returned as an
// error.
func writeKey[O PutOption](ctx context.Context, c *Client, op kv.Op, options []O) (*kv.TxnResult, error) {
	o, err := applyOptions(options)
	if err != nil {
		return nil, c.annotate(ctx, err)
	}

	op.TTL = cmp.Or(op.TTL, o.ttl)
	op.KeepLease = o.keepTTL
	t := &kv.Txn{Then: []kv.Op{op}}
	for _, condition := range o.conditions {
		condition.Key = op.Key
		t.If = append(t.If, condition)
	}

	res, err := c.txn(ctx, t, o)
	if problem.CodeOf(err) == problem.KeyNotFound {
		return nil, notFound(op.Key)
	}
	if err == nil && !res.Succeeded {
		err = newRequestError(problem.Errorf(problem.PreconditionFailed,
			"precondition failed for key %s", kv.Quote(op.Key)))
	}
	return res, err
}

// txn sends t to the client's map. If there is no idempotency key, the router assigns the write an ID.
func (c *Client) txn(ctx context.Context, t *kv.Txn, o callOptions) (*kv.TxnResult, error) {
	t.Map, t.ID = c.id, o.id
	res, err := c.service.Txn(ctx, t)
	if err != nil {
		return nil, c.annotate(ctx, err)
	}
	return res, nil
}

// retryDelay is the delay before retrying a read or watch.
const retryDelay = 50 * time.Millisecond
