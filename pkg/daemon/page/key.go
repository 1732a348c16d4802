package page

import (
	"context"
	"fmt"
	"strings"
	"time"
	"unicode/utf8"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
)

// Limits of what the page shows of a key.
const (
	maxPreview = 120      // bytes of a value in a list
	maxShown   = 64 << 10 // bytes of the value that is open
	maxHex     = 1 << 10  // the same, if it is not text
	maxEarlier = 10       // values
	// extraWait bounds the search for earlier values, and the question for the time left. The value
	// is shown without them, for example while there is no primary.
	extraWait = time.Second
)

// Value is the beginning of a value.
type Value struct {
	Revision kv.Revision `json:"revision"` // of the write; 0: there is no such key
	Size     int         `json:"size"`     // of the whole value, in bytes
	Text     string      `json:"text"`
	Binary   bool        `json:"binary,omitempty"` // it is not UTF-8, and Text has bytes in hex
	Cut      bool        `json:"cut,omitempty"`    // Text is not all of it
}

// Key is the key that is open.
type Key struct {
	Value
	// Same means that the browser has this revision. Then Text and Earlier are left out.
	Same    bool    `json:"same,omitempty"`
	Writes  uint64  `json:"writes"`            // since it was created
	Earlier []Value `json:"earlier,omitempty"` // the newest first
	// Forgotten means that the map no longer keeps the value before the last of Earlier.
	Forgotten bool `json:"forgotten,omitempty"`

	Ends   bool  `json:"ends,omitempty"` // the key has a lease
	TTL    int64 `json:"ttl"`            // its full time in seconds; 0: the primary did not say
	LeftMS int64 `json:"left_ms"`        // at least
}

// valueOf returns at most so many bytes of an entry's value. It does not keep the value in memory.
func valueOf(e *kv.Entry, most int) Value {
	v := Value{Revision: e.Mod, Size: len(e.Value), Binary: !utf8.ValidString(e.Value)}
	if v.Binary {
		most = min(most/3, maxHex, v.Size)
		v.Text = fmt.Sprintf("% x", e.Value[:most])
	} else {
		for most = min(most, v.Size); most < v.Size && !utf8.RuneStart(e.Value[most]); {
			most--
		}
		v.Text = strings.Clone(e.Value[:most])
	}
	v.Cut = most < v.Size
	return v
}

// open returns a key. known is the revision of it that the browser has.
func (m copyOf) open(ctx context.Context, key, known string) (*Key, error) {
	e, err := m.entry(ctx, key, 0)
	if err != nil || e == nil {
		return &Key{}, err
	}
	k := &Key{Value: valueOf(e, maxShown), Same: known == e.Mod.String(), Writes: e.Version}
	if k.Ends = e.Lease != 0; k.Ends {
		m.addTime(ctx, k, e.Lease)
	}
	if k.Same {
		k.Text = ""
	} else {
		m.addEarlier(ctx, k, e)
	}
	return k, nil
}

// entry returns a key as it is, or was at a revision; nil: there is none.
func (m copyOf) entry(ctx context.Context, key string, at kv.Revision) (*kv.Entry, error) {
	res, err := m.Range(ctx, &kv.RangeRequest{Map: m.id, Key: key, At: at, Level: kv.Stale, Node: kv.Uncounted})
	if err != nil {
		return nil, err
	}
	defer res.Close()
	if len(res.Entries) == 0 {
		return nil, nil
	}
	return res.Entries[0], nil
}

func (m copyOf) addTime(ctx context.Context, k *Key, id kv.LeaseID) {
	ctx, cancel := context.WithTimeout(ctx, extraWait)
	defer cancel()
	if res, err := m.Lease(ctx, &kv.LeaseRequest{Map: m.id, ID: id}); err == nil && len(res.Leases) == 1 {
		k.TTL, k.LeftMS = int64(res.Leases[0].TTL/time.Second), res.Leases[0].Left.Milliseconds()
	}
}

// addEarlier adds the values that the key had since it was created: each is read at the revision
// before the next was written.
func (m copyOf) addEarlier(ctx context.Context, k *Key, e *kv.Entry) {
	ctx, cancel := context.WithTimeout(ctx, extraWait)
	defer cancel()
	for e.Version > 1 && len(k.Earlier) < maxEarlier && ctx.Err() == nil {
		var err error
		if e, err = m.entry(ctx, e.Key, e.Mod-1); e == nil {
			k.Forgotten = problem.CodeOf(err) == problem.Compacted
			return
		}
		k.Earlier = append(k.Earlier, valueOf(e, maxPreview))
	}
}
