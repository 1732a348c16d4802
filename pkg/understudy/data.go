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

// Entry is a key with its value.
type Entry struct {
	Key      string
	Value    []byte
	Revision Revision // of the write that last set the key; see IfRevision and Unchanged
}

func entryOf(e *kv.Entry) Entry { return Entry{e.Key, []byte(e.Value), e.Mod} }

// Get returns the entry of a key, or [ErrNotFound].
func (c *Client) Get(ctx context.Context, key string, options ...ReadOption) (Entry, error) {
	res, err := c.read(ctx, &kv.RangeRequest{Key: key}, options)
	if err != nil {
		return Entry{}, err
	}
	defer res.Close()
	if len(res.Entries) == 0 {
		return Entry{}, newRequestError(problem.Errorf(problem.NotFound, "key %s not found", kv.Quote(key)))
	}
	return entryOf(res.Entries[0]), nil
}

// maxListLimit is the most entries that one call of List returns.
const maxListLimit = 1000

// List returns one page of the entries whose keys begin with the prefix, in the order of the keys. The page has
// at most limit entries. A limit that is not between 1 and 1,000 means 1,000.
//
// Pass "" as after for the first page, and the returned next for each further one. next is "" on the last page.
// Each page is consistent in itself, but the map may change between two calls. [Client.Scan] reads one
// revision.
func (c *Client) List(
	ctx context.Context, prefix, after string, limit int, options ...ReadOption,
) (entries []Entry, next string, err error) {
	if limit <= 0 || limit > maxListLimit {
		limit = maxListLimit
	}
	// One more entry than the limit shows whether there is a next page.
	r := kv.RangeRequest{Key: prefix, End: kv.PrefixEnd(prefix), Limit: limit + 1}
	if after != "" {
		// Begin at the smallest key above after, but stay within the range of the prefix.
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
		entries = append(entries, entryOf(e))
	}
	return entries, next, err
}

// Scan yields all entries whose keys begin with the prefix, in the order of the keys. They all belong to one
// revision, even across a failover. Scan fetches them in small pages, so it suits ranges of any size.
//
// An error is the last value that Scan yields. Its code is [problem.Compacted] if the loop took so long that
// the map no longer keeps the revision: see [At].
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
				if !yield(entryOf(e), nil) {
					return
				}
			}
		}
	}
}

// State returns all keys and values of the map, at one revision. They must fit into memory: for a large map use
// [Client.Scan].
func (c *Client) State(ctx context.Context, options ...ReadOption) (map[string]string, error) {
	entries, err := c.readAll(ctx, kv.RangeRequest{End: kv.NoEnd}, options)
	state := make(map[string]string, len(entries))
	for _, e := range entries {
		state[e.Key] = e.Value
	}
	return state, err
}

// read completes r from the options, sends it, and returns the first page of the answer. The caller must close
// it.
func (c *Client) read(ctx context.Context, r *kv.RangeRequest, options []ReadOption) (*kv.RangeResult, error) {
	o, err := applyOptions(options)
	if err != nil {
		return nil, c.annotate(ctx, err)
	}
	return c.readWith(ctx, r, o)
}

// readWith is read for options that are combined already.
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

// readAll returns all entries of a range, at one revision. If a later page cannot be read, for example because
// the map no longer keeps that revision, it starts again until the hold is over.
func (c *Client) readAll(ctx context.Context, r kv.RangeRequest, options []ReadOption) ([]*kv.Entry, error) {
	start := time.Now()
	for {
		entries, interrupted, err := c.readAllOnce(ctx, r, options)
		if !interrupted || c.ctx.Err() != nil || time.Since(start) >= c.rerouter.RequestTimeout() {
			return entries, err
		}
		if wake.Sleep(ctx, retryDelay) != nil {
			return entries, err
		}
	}
}

// readAllOnce is one attempt of readAll. interrupted reports that the error occurred after the first page.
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
			lost := problem.Errorf(problem.NoPrimary, "response was interrupted: %v", err)
			return nil, true, c.annotate(ctx, newRequestError(lost))
		}
		if len(entries) == 0 {
			return all, false, nil
		}
		all = append(all, entries...)
	}
}

// Put sets the value of a key, and returns the revision of the write. The caller must not modify value until
// Put returns. With [IfRevision], [IfAbsent] or [IfPresent] the write is conditional, and with [TTL] the key
// expires.
func (c *Client) Put(ctx context.Context, key string, value []byte, options ...PutOption) (Revision, error) {
	res, err := writeKey(ctx, c, kv.Op{Kind: kv.OpPut, Key: key, Value: string(value)}, options)
	if err != nil {
		return 0, err
	}
	return res.Revision, nil
}

// Delete removes a key. It returns [ErrNotFound] if the key does not exist, and [ErrPrecondition] if a
// condition such as [IfRevision] does not hold.
func (c *Client) Delete(ctx context.Context, key string, options ...DeleteOption) error {
	res, err := writeKey(ctx, c, kv.Op{Kind: kv.OpDelete, Key: key}, options)
	if err == nil && res.Op(0).Count == 0 {
		err = newRequestError(problem.Errorf(problem.NotFound, "key %s not found", kv.Quote(key)))
	}
	return err
}

// Update changes several keys atomically. It sets each key of changes to its value, or deletes the key if the
// value is nil. It returns the revision of the map afterwards. For conditions, and for keys that expire,
// use [Client.Txn].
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

// Txn executes a transaction atomically: the operations in t.Then if all conditions in t.If hold, and otherwise
// those in t.Else. [If] builds the usual transactions. A condition that does not hold is not an error, so check
// the field Succeeded of the result.
//
// Leave t.Map and t.ID empty: the client sets them. An id, the id of another map, or an [IdempotencyKey] for a
// transaction that only reads fails with the code bad_request. The caller must not modify the slices of t until Txn
// returns.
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

// writeKey executes one operation on a key, under the conditions in the options. A condition that does not hold is
// an error.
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

// txn sends t to this client's map. Without an idempotency key, the rerouter gives a write its id.
func (c *Client) txn(ctx context.Context, t *kv.Txn, o callOptions) (*kv.TxnResult, error) {
	t.Map, t.ID = c.id, o.id
	res, err := c.service.Txn(ctx, t)
	if err != nil {
		return nil, c.annotate(ctx, err)
	}
	return res, nil
}

// retryDelay is the pause before the client repeats a read, a watch or the search for a map.
const retryDelay = 50 * time.Millisecond
