package uiserver

import (
	"context"
	"net/url"
	"time"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/redis/collection"
)

// Value is the value of a key.
type Value struct {
	Revision kv.Revision `json:"revision"` // modification revision; 0 if the key does not exist
	Excerpt
	// Collection is set for a Redis collection or large string. Text then describes it, and Size includes its pages.
	Collection *collection.Summary `json:"collection,omitempty"`
}

// Key holds the details of the key that the user has opened.
type Key struct {
	Value
	Expiry
	// Unchanged indicates that the browser already has this revision, so Text, History and Preview are omitted.
	Unchanged bool    `json:"unchanged,omitempty"`
	Writes    uint64  `json:"writes"`            // number of writes since the key was created
	History   []Value `json:"history,omitempty"` // newest first
	// Compacted indicates that the values preceding History have been compacted.
	Compacted bool `json:"compacted,omitempty"`
	// Preview replaces History if Collection is set.
	Preview *Preview `json:"preview,omitempty"`
	// ReadAt is the map's revision at the time of the read. It is compacted later than the key's own revision.
	ReadAt kv.Revision `json:"read_at,omitempty"`
	// Window replaces all other fields if the request asks for one.
	Window *Window `json:"window,omitempty"`
}

// open returns a key's details, or the zero Key if it does not exist. See webui.PathData for the parameters in q.
func (r staleReader) open(ctx context.Context, key string, q url.Values) (*Key, error) {
	if q.Has("offset") {
		return r.openWindow(ctx, key, q)
	}
	selected, err := parseSelection(q)
	if err != nil {
		return nil, err
	}

	query := kv.RangeRequest{Map: r.id, Key: key, Consistency: kv.Stale, Uncounted: true, WithTTLs: true}
	res, err := r.Range(ctx, &query)
	if err != nil {
		return nil, err
	}
	if len(res.Entries) == 0 {
		res.Close()
		return &Key{}, nil
	}
	e := res.Entries[0]
	expiry := newExpiry(res, 0)
	res.Close()

	k := &Key{Value: newValue(e, maxValueBytes), Expiry: expiry, Writes: e.Version, ReadAt: res.Revision}
	k.Unchanged = q.Get("known") == e.Mod.String()
	if k.HasLease {
		k.TTL = 0 // Otherwise a RemainingMS that the primary did not report would be shown as 0.
		r.addLeaseTime(ctx, k, e.Lease)
	}

	switch {
	case k.Unchanged:
		k.Text = ""
	case k.Collection == nil:
		r.addHistory(ctx, k, e)
	default:
		if k.Preview, err = r.preview(ctx, e, res.Revision, selected); err != nil {
			k.Preview = &Preview{Error: err.Error()}
		}
	}
	return k, nil
}

// entry returns key's entry at revision rev, or nil if there is none.
func (r staleReader) entry(ctx context.Context, key string, rev kv.Revision) (*kv.Entry, error) {
	res, err := r.Range(ctx, &kv.RangeRequest{Map: r.id, Key: key, At: rev, Consistency: kv.Stale, Uncounted: true})
	if err != nil {
		return nil, err
	}
	defer res.Close()
	if len(res.Entries) == 0 {
		return nil, nil
	}
	return res.Entries[0], nil
}

// addLeaseTime adds a lease's TTL and remaining time to k, if the primary responds in time.
func (r staleReader) addLeaseTime(ctx context.Context, k *Key, id kv.LeaseID) {
	ctx, cancel := context.WithTimeout(ctx, detailTimeout)
	defer cancel()
	if res, err := r.Lease(ctx, &kv.LeaseRequest{Map: r.id, ID: id}); err == nil && len(res.Leases) == 1 {
		k.TTL, k.RemainingMS = int64(res.Leases[0].TTL/time.Second), res.Leases[0].Remaining.Milliseconds()
	}
}

// addHistory adds the key's values before e, back to its creation. It finds each by reading the revision just before
// its successor was written.
func (r staleReader) addHistory(ctx context.Context, k *Key, e *kv.Entry) {
	ctx, cancel := context.WithTimeout(ctx, detailTimeout)
	defer cancel()
	for e.Version > 1 && len(k.History) < maxHistory && ctx.Err() == nil {
		var err error
		e, err = r.entry(ctx, e.Key, e.Mod-1)
		if e == nil {
			k.Compacted = problem.CodeOf(err) == problem.Compacted
			return
		}
		k.History = append(k.History, newValue(e, maxPreviewBytes))
	}
}

// newValue returns e's value as text, truncated to limit bytes.
func newValue(e *kv.Entry, limit int) Value {
	if summary := collection.Summarize(e.Key, e.Value); summary != nil {
		return Value{Revision: e.Mod, Size: summary.Bytes, Text: summary.String(), Collection: summary}
	}

	hexLimit := min(limit/3, maxHexBytes) // Each byte takes two digits and a space.
	return Value{Revision: e.Mod, Excerpt: newExcerpt(e.Value, limit, hexLimit)}
}
