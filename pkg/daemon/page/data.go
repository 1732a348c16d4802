package page

import (
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"net/url"

	"understudy.example/pkg/kv"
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
