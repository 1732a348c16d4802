package understudy

import (
	"context"
	"iter"

	"understudy.example/pkg/kv"
)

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
