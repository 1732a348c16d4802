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
	Revision Revision // of the last write of the key
}

func entryOf(e *kv.Entry) Entry { return Entry{e.Key, []byte(e.Value), e.Mod} }

// Get returns the entry of a key, or ErrNotFound.
func (c *Client) Get(ctx context.Context, key string, options ...Option) (Entry, error) {
	res, err := c.read(ctx, &kv.RangeRequest{Key: key}, options)
	if err != nil {
		return Entry{}, err
	}
	defer res.Close()
	if len(res.Entries) == 0 {
		return Entry{}, failed(problem.Errorf(problem.NotFound, "there is no key %s", kv.Quote(key)))
	}
	return entryOf(res.Entries[0]), nil
}

// maxPage is how many entries List returns at most.
const maxPage = 1000

// List returns the entries whose keys begin with the prefix and come after the key that
// after names, in the order of the keys: at most limit of them, or 1,000 where limit is 0.
// next is the after of the next page, "" behind the last one. Each page is a state of its
// own.
func (c *Client) List(ctx context.Context, prefix, after string, limit int, options ...Option) (entries []Entry, next string, err error) {
	if limit <= 0 || limit > maxPage {
		limit = maxPage
	}
	r := kv.RangeRequest{Key: prefix, End: kv.PrefixEnd(prefix), Limit: limit + 1}
	if after != "" {
		r.Key = max(prefix, after+"\x00")
		if r.End != kv.NoEnd {
			r.Key = min(r.Key, r.End)
		}
	}
	all, err := c.all(ctx, r, options)
	if len(all) > limit {
		all = all[:limit]
		next = all[limit-1].Key
	}
	for _, e := range all {
		entries = append(entries, entryOf(e))
	}
	return entries, next, err
}

// Scan returns all entries whose keys begin with the prefix, in the order of the keys. They are of one
// revision, also through a failover, and only a small page of them is in memory at a time. An error
// is the last thing that it returns. Its code is compacted if the caller took longer than the map
// keeps the revision: see [At].
func (c *Client) Scan(ctx context.Context, prefix string, options ...Option) iter.Seq2[Entry, error] {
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
				yield(Entry{}, c.because(ctx, err))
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

// State returns the whole map. Where the end of a long answer is lost, it is read anew as long
// as the hold lasts.
func (c *Client) State(ctx context.Context, options ...Option) (map[string]string, error) {
	entries, err := c.all(ctx, kv.RangeRequest{End: kv.NoEnd}, options)
	state := make(map[string]string, len(entries))
	for _, e := range entries {
		state[e.Key] = e.Value
	}
	return state, err
}

func (c *Client) read(ctx context.Context, r *kv.RangeRequest, options []Option) (*kv.RangeResult, error) {
	o := settingsOf(options)
	r.Map, r.Level, r.Least, r.At = c.id, o.level, o.least, o.at
	res, err := c.requests.Range(ctx, r)
	if err != nil {
		return nil, c.because(ctx, err)
	}
	return res, nil
}

// all returns all entries of a range. Where the end of a long answer is lost, also because its revision is no
// longer kept, it is read anew as long as the hold lasts.
func (c *Client) all(ctx context.Context, r kv.RangeRequest, options []Option) ([]*kv.Entry, error) {
	for began := time.Now(); ; {
		entries, lost, err := c.once(ctx, r, options)
		if lost && c.ctx.Err() == nil && time.Since(began) < c.failover.Hold() && wake.Sleep(ctx, anew) == nil {
			continue
		}
		return entries, err
	}
}

// once is all with one attempt. lost tells that the end of the answer was lost.
func (c *Client) once(ctx context.Context, r kv.RangeRequest, options []Option) (all []*kv.Entry, lost bool, err error) {
	res, err := c.read(ctx, &r, options)
	if err != nil {
		return nil, false, err
	}
	defer res.Close()
	for {
		entries, err := res.Next(ctx)
		if err != nil {
			return nil, true, c.because(ctx, failed(problem.Errorf(problem.NoPrimary, "the end of the answer was lost: %v", err)))
		}
		if len(entries) == 0 {
			return all, false, nil
		}
		all = append(all, entries...)
	}
}

// Put sets the value of a key and returns the revision of the write. The value must not be
// changed until Put returns.
func (c *Client) Put(ctx context.Context, key string, value []byte, options ...Option) (Revision, error) {
	res, err := c.write(ctx, key, kv.Op{Kind: kv.OpPut, Key: key, Value: string(value)}, options)
	if err != nil {
		return 0, err
	}
	return res.Revision, nil
}

// Delete removes a key, or returns ErrNotFound.
func (c *Client) Delete(ctx context.Context, key string, options ...Option) error {
	res, err := c.write(ctx, key, kv.Op{Kind: kv.OpDelete, Key: key}, options)
	if err == nil && res.Op(0).Count == 0 {
		err = failed(problem.Errorf(problem.NotFound, "there is no key %s", kv.Quote(key)))
	}
	return err
}

// Update sets the keys of changes, and removes those whose value is nil: all of them or
// none. It returns the revision of the map after it.
func (c *Client) Update(ctx context.Context, changes map[string]*string, options ...Option) (Revision, error) {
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

// Txn carries out a transaction: conditions, and operations that are done if all of them
// hold, or others if not. A condition that fails is no error: the result tells. Map and ID
// of t do not count. t must not be changed until Txn returns. Options that are conditions are
// refused: they name no key. [If] makes the usual transactions.
func (c *Client) Txn(ctx context.Context, t kv.Txn, options ...Option) (*kv.TxnResult, error) {
	o := settingsOf(options)
	if len(o.conditions) > 0 {
		return nil, failed(problem.Errorf(problem.BadRequest, "IfRevision, IfAbsent and IfPresent are for Put and Delete of one key: for several keys use Txn with the conditions in its If"))
	}
	t.ID = kv.ID{}
	return c.txn(ctx, &t, o)
}

// write carries out one operation. A condition that failed is an error here.
func (c *Client) write(ctx context.Context, key string, op kv.Op, options []Option) (*kv.TxnResult, error) {
	o := settingsOf(options)
	op.TTL = o.ttl
	t := &kv.Txn{Then: []kv.Op{op}}
	for _, condition := range o.conditions {
		condition.Key = key
		t.If = append(t.If, condition)
	}
	res, err := c.txn(ctx, t, o)
	if err == nil && !res.Succeeded {
		err = failed(problem.Errorf(problem.PreconditionFailed, "the condition does not hold for key %s", kv.Quote(key)))
	}
	return res, err
}

func (c *Client) txn(ctx context.Context, t *kv.Txn, o settings) (*kv.TxnResult, error) {
	t.Map = c.id
	if o.key != "" {
		id, err := kv.ParseKey(o.key)
		if err != nil {
			return nil, c.because(ctx, err)
		}
		t.ID = id
	}
	res, err := c.requests.Txn(ctx, t)
	if err != nil {
		return nil, c.because(ctx, err)
	}
	return res, nil
}

// anew is the pause before a long answer whose end was lost is read anew.
const anew = 50 * time.Millisecond
