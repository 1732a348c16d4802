package page

import (
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"net/url"
	"strings"
	"time"
	"unicode/utf8"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/quota"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/web"
)

// PathData answers GET with [Data]. The parameters are map, prefix and after for the list, key for
// the key that is open, and known for the revision of it that the browser has. Keys are [kv.KeyText]s.
//
// The browser asks again and again. The client API would send it whole values, a watch would send it
// each write, and would take one of its six connections.
const PathData = "/page/data"

// Limits of [PathData].
const (
	maxRows       = 20
	maxRowBytes   = 4 << 20 // of the values that are read for the rows; then the list ends early
	maxReads      = 100     // at a time
	maxReadsOfOne = 25      // of one client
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

// Data is a part of one copy of a map.
type Data struct {
	Node     string      `json:"node"` // whose copy this is
	Revision kv.Revision `json:"revision"`
	Rows     []Row       `json:"rows"`
	More     int         `json:"more"` // keys with the prefix after the rows
	Open     *Key        `json:"open,omitempty"`
	MayWrite bool        `json:"may_write"`
}

// Row is a key of the list.
type Row struct {
	Key string `json:"key"`
	Value
}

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

// DataReader answers [PathData].
type DataReader struct {
	maps  kv.Service
	named func(string) (protocol.MapID, error)
	users *access.Users
	reads quota.Limit
}

// NewDataReader returns a reader of the maps, whose ids named returns.
func NewDataReader(maps kv.Service, named func(string) (protocol.MapID, error), users *access.Users) *DataReader {
	return &DataReader{
		maps: maps, named: named, users: users,
		reads: quota.Limit{Name: "reads of the page under way", Total: maxReads, PerClient: maxReadsOfOne},
	}
}

// ServeHTTP implements [http.Handler].
func (d *DataReader) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	if err := d.serve(w, r); err != nil {
		web.WriteError(w, err)
	}
}

func (d *DataReader) serve(w http.ResponseWriter, r *http.Request) error {
	client := access.ClientOf(r.Context())
	if err := d.reads.Acquire(client); err != nil {
		return err
	}
	defer d.reads.Release(client)
	data, err := d.read(r.Context(), r.URL.Query())
	if err != nil {
		return err
	}
	text, err := json.Marshal(data)
	if err != nil {
		return fmt.Errorf("encode the data: %w", err)
	}
	web.WriteJSON(w, http.StatusOK, text)
	return nil
}

func (d *DataReader) read(ctx context.Context, q url.Values) (*Data, error) {
	id, missing := d.named(q.Get("map"))
	if missing != nil {
		id = protocol.NoMapID // a user with rights for one map must not learn which others there are
	}
	if err := d.users.MayRead(ctx, id); err != nil {
		return nil, err
	}
	if missing != nil {
		return nil, missing
	}
	keys := map[string]string{}
	for _, name := range []string{"prefix", "after", "key"} {
		var err error
		if text := q.Get(name); text != "" {
			if keys[name], err = kv.ParseKeyText(text); err != nil {
				return nil, err
			}
		}
	}
	m := copyOf{d.maps, id}
	data, err := m.list(ctx, keys["prefix"], keys["after"])
	if err != nil {
		return nil, err
	}
	data.MayWrite = d.users.MayWrite(ctx, id) == nil
	if keys["key"] != "" {
		data.Open, err = m.open(ctx, keys["key"], q.Get("known"))
	}
	return data, err
}

// copyOf reads a map. Its reads are stale ones: so a node answers from its own copy, also without a
// primary. A process without a copy asks another.
type copyOf struct {
	kv.Service
	id protocol.MapID
}

func (m copyOf) list(ctx context.Context, prefix, after string) (*Data, error) {
	r := &kv.RangeRequest{Map: m.id, Key: prefix, End: kv.PrefixEnd(prefix), Limit: maxRows, Level: kv.Stale, Node: kv.Uncounted}
	if after != "" {
		if r.Key = max(prefix, kv.After(after)); r.End != kv.NoEnd {
			r.Key = min(r.Key, r.End)
		}
	}
	res, err := m.Range(ctx, r)
	if err != nil {
		return nil, err
	}
	defer res.Close()
	data := &Data{Node: res.Node, Revision: res.Revision, Rows: []Row{}, More: res.Count}
	for size := 0; size < maxRowBytes && !res.Last(); {
		entries, err := res.Next(ctx)
		if err != nil {
			return nil, err
		}
		for _, e := range entries {
			data.Rows = append(data.Rows, Row{kv.KeyText(e.Key), valueOf(e, maxPreview)})
			data.More--
			size += len(e.Value)
		}
	}
	return data, nil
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
