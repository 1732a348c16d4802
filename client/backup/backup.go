// Package backup writes the data of a cluster to a stream, and restores it from there. It runs in the
// client, and keeps only a few pages of keys in memory. pkg/kv/DESIGN.md says how a map takes a restore.
package backup

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"slices"
	"time"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/version"
	"understudy.example/pkg/transport/rpc"
	"understudy.example/pkg/transport/wire"
)

// standbyTimeout is how long a standby may take for a page. Then the primary is asked.
const standbyTimeout = 3 * time.Second

// Cluster is the way to a cluster, with the right admin. All fields are required.
type Cluster struct {
	// Order sends a message to the monitors, and decodes the answer. Its time must be bounded.
	Order func(ctx context.Context, method, path string, message, answer any) error
	// Primary returns a service that follows the primary of a map, until end is called.
	Primary func(protocol.MapID) (_ kv.Service, end func())
	// Standby has Dial and Authorization for connections to standbys.
	Standby rpc.ClientOptions
	// Progress is called after each key.
	Progress func(doing, name string, done, of int)
}

// Map is a map that was saved or restored.
type Map struct {
	Name     string      `json:"name"`
	Keys     int         `json:"keys"`
	Revision kv.Revision `json:"revision"`
	Node     string      `json:"node,omitempty"` // of a backup: where the first page was read
	Kept     string      `json:"kept,omitempty"` // of a restore: the map that has the former keys
}

// Result is what was saved or restored.
type Result struct {
	Maps     []Map `json:"maps"`
	Settings bool  `json:"settings"`
	Users    int   `json:"users"`
}

func resultOf(s *protocol.Saved) Result {
	if s == nil {
		return Result{}
	}
	return Result{Settings: true, Users: len(s.Users)}
}

// Save writes a backup of one map, or with an empty name of all maps, users and settings.
func (c Cluster) Save(ctx context.Context, to io.Writer, name string) (Result, error) {
	var all wire.Inventory
	if err := c.Order(ctx, http.MethodGet, wire.PathBackup, nil, &all); err != nil {
		return Result{}, err
	}
	h := head{Made: time.Now().UTC().Truncate(time.Second), Cluster: &all.Saved}
	h.Release, _ = version.Info()
	if name != "" {
		h.Cluster = nil
		if all.Maps = slices.DeleteFunc(all.Maps, func(m wire.MapSource) bool { return m.Name != name }); len(all.Maps) == 0 {
			return Result{}, protocol.NoMap(name)
		}
	}
	for _, m := range all.Maps {
		h.Maps = append(h.Maps, m.Name)
	}
	w, err := newWriter(to, h)
	if err != nil {
		return Result{}, err
	}
	out, failed := resultOf(h.Cluster), map[string]bool{}
	for _, m := range all.Maps {
		saved, err := c.saveMap(ctx, w, m, failed)
		if problem.CodeOf(err) == problem.Compacted {
			err = problem.Errorf(problem.Compacted, "its revision %s was compacted while the backup paused or changed to another node: repeat the backup", saved.Revision)
		}
		if err != nil {
			return Result{}, fmt.Errorf("save map %s: %w", m.Name, err)
		}
		out.Maps = append(out.Maps, saved)
	}
	return out, nil
}

// saveMap writes a map. failed has the addresses of standbys that did not answer: to wait for one
// again for each of 1,000 maps would take most of an hour.
func (c Cluster) saveMap(ctx context.Context, w *writer, m wire.MapSource, failed map[string]bool) (Map, error) {
	primary, end := c.Primary(m.Map)
	defer end()
	read := primary.Range
	if i := slices.IndexFunc(m.Standbys, func(a string) bool { return !failed[a] }); i >= 0 {
		o := c.Standby
		o.Address, o.Map = m.Standbys[i], m.Map
		standby := rpc.NewClient(o)
		defer standby.Close()
		read = func(ctx context.Context, r *kv.RangeRequest) (*kv.RangeResult, error) {
			if !failed[o.Address] {
				soon, cancel := context.WithTimeout(ctx, standbyTimeout)
				defer cancel()
				if page, err := standby.Range(soon, r); err == nil {
					return page, nil
				}
				failed[o.Address] = true
			}
			return primary.Range(ctx, r)
		}
	}
	first, all, err := pages(ctx, read, kv.RangeRequest{Map: m.Map, Source: kv.ForBackup})
	if err != nil {
		return Map{}, err
	}
	line := mapLine{Map: m.Name, Revision: first.Revision, Keys: first.Count}
	return Map{Name: m.Name, Keys: first.Count, Revision: first.Revision, Node: first.Node}, w.writeMap(line, c.shown("saving", line, all))
}

// pages reads the first page of a whole map or stage. all goes on from there, in the same state.
func pages(ctx context.Context, read kv.Read, r kv.RangeRequest) (first *kv.RangeResult, all keys, err error) {
	r.End = kv.NoEnd
	next := func() (*kv.RangeResult, error) {
		page, err := read(ctx, new(r)) // an attempt may still use it after the answer
		if err != nil {
			return nil, err
		}
		page.Close() // a client does not count its memory
		if page.Details == nil || page.More && len(page.Entries) == 0 {
			return nil, errors.New("a page of the answer is not complete: do all processes run the same release?")
		}
		return page, nil
	}
	if first, err = next(); err != nil {
		return nil, nil, err
	}
	if r.Source == kv.ForBackup {
		r.Level, r.At, r.Least = kv.Session, first.Revision, first.Revision
	}
	return first, func(take func(kv.Saved) error) (err error) {
		for page := first; err == nil; page, err = next() {
			if page.Details.Stage != first.Details.Stage {
				return problem.Errorf(problem.StaleVersion, "another restore of the map has begun")
			}
			for i, e := range page.Entries {
				if err := take(kv.Saved{Entry: *e, TTL: page.Details.TTLs[i]}); err != nil {
					return err
				}
			}
			if !page.More {
				return nil
			}
			r.Key, r.Node = kv.After(page.Entries[len(page.Entries)-1].Key), page.Node
		}
		return err
	}, nil
}

// shown reports the progress of all.
func (c Cluster) shown(doing string, m mapLine, all keys) keys {
	return func(take func(kv.Saved) error) error {
		done := 0
		return all(func(e kv.Saved) error {
			done++
			c.Progress(doing, m.Map, done, m.Keys)
			return take(e)
		})
	}
}
