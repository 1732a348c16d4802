package understudy

import (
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
}

func newEntry(e *kv.Entry) Entry { return Entry{e.Key, []byte(e.Value), e.Mod} }

// Get returns the entry for key, or [ErrNotFound] if the key does not exist.
func (c *Client) Get(ctx context.Context, key string, options ...ReadOption) (Entry, error) {
	res, err := c.read(ctx, &kv.RangeRequest{Key: key}, options)
	if err != nil {
		return Entry{}, err
	}
	defer res.Close()
	if len(res.Entries) == 0 {
		return Entry{}, newRequestError(problem.Errorf(problem.NotFound, "key %s not found", kv.Quote(key)))
	}
	return newEntry(res.Entries[0]), nil
}

// maxListLimit is the maximum number of entries returned by one List call.
const maxListLimit = 1000

// List returns a page of up to limit entries whose keys start with prefix, in key order. A limit outside the range 1 to
// 1,000 is treated as 1,000.
//
// Pass an empty after for the first page, and the returned next for each subsequent page. next is empty on the last
// page. Each page is consistent, but the map may change between calls; use [Client.Scan] to read a whole range at one
// revision.
func (c *Client) List(
	ctx context.Context, prefix, after string, limit int, options ...ReadOption,
) (entries []Entry, next string, err error) {
	if limit <= 0 || limit > maxListLimit {
		limit = maxListLimit
	}
	// Request one extra entry to detect whether another page follows.
	r := kv.RangeRequest{Key: prefix, End: kv.PrefixEnd(prefix), Limit: limit + 1}
	if after != "" {
		// Start at the successor of after, clamped to the prefix range.
		r.Key = max(prefix, after+"\x00")
		if r.End != kv.NoEnd {
			r.Key = min(r.Key, r.End)
		}
	}
	all, err := c.readAll(ctx, r, options)
	if len(all) > limit {
		all = all[:limit]
		next = all[limit-1].Key
	}
	for _, e := range all {
		entries = append(entries, newEntry(e))
	}
	return entries, next, err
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
	entries, err := c.readAll(ctx, kv.RangeRequest{End: kv.NoEnd}, options)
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
	res, err := c.service.Range(ctx, r)
	if err != nil {
		return nil, c.annotate(ctx, err)
	}
	return res, nil
}

// readAll returns every entry in a range at a single revision. If a later page fails, for example because the revision
// was compacted, it restarts the read until the request timeout expires.
func (c *Client) readAll(ctx context.Context, r kv.RangeRequest, options []ReadOption) ([]*kv.Entry, error) {
	start := time.Now()
	for {
		entries, interrupted, err := c.readAllOnce(ctx, r, options)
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
	ctx context.Context, r kv.RangeRequest, options []ReadOption,
) (all []*kv.Entry, interrupted bool, err error) {
	res, err := c.read(ctx, &r, options)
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
// [IfRevision], [IfAbsent] or [IfPresent] to make the write conditional, and [TTL] to make the key expire.
func (c *Client) Put(ctx context.Context, key string, value []byte, options ...PutOption) (Revision, error) {
	res, err := writeKey(ctx, c, kv.Op{Kind: kv.OpPut, Key: key, Value: string(value)}, options)
	if err != nil {
		return 0, err
	}
	return res.Revision, nil
}

// Delete removes key. It returns [ErrNotFound] if the key does not exist, or [ErrPrecondition] if a condition such as
// [IfRevision] is not met.
func (c *Client) Delete(ctx context.Context, key string, options ...DeleteOption) error {
	res, err := writeKey(ctx, c, kv.Op{Kind: kv.OpDelete, Key: key}, options)
	if err == nil && res.Op(0).Count == 0 {
		err = newRequestError(problem.Errorf(problem.NotFound, "key %s not found", kv.Quote(key)))
	}
	return err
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
	op.TTL = o.ttl
	t := &kv.Txn{Then: []kv.Op{op}}
	for _, condition := range o.conditions {
		condition.Key = op.Key
		t.If = append(t.If, condition)
	}
	res, err := c.txn(ctx, t, o)
	if err == nil && !res.Succeeded {
		err = newRequestError(problem.Errorf(problem.PreconditionFailed,
			"precondition failed for key %s", kv.Quote(op.Key)))
	}
	return res, err
}

// txn sends t to the client's map. If there is no idempotency key, the rerouter assigns the write an ID.
func (c *Client) txn(ctx context.Context, t *kv.Txn, o callOptions) (*kv.TxnResult, error) {
	t.Map, t.ID = c.id, o.id
	res, err := c.service.Txn(ctx, t)
	if err != nil {
		return nil, c.annotate(ctx, err)
	}
	return res, nil
}

// retryDelay is the delay before retrying a read, watch or map lookup.
const retryDelay = 50 * time.Millisecond
