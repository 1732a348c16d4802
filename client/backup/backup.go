// Package backup writes the data of a cluster to a stream, and restores it from there. It runs in the client, and
// keeps only a few pages of keys in memory.
//
// A [Cluster] has the two entry points: Save in backup.go, and Restore in restore.go. [Check] and [Intact] verify a
// backup without a cluster. Read format.go first, which describes the file. Section 6 of pkg/kv/DESIGN.md describes
// what a map does during a restore.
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

// standbyTimeout is how long a standby may take for a page. After that, the backup reads from the primary.
const standbyTimeout = 3 * time.Second

// Cluster gives backups and restores access to a cluster. Its connections need the right admin. All fields are
// required.
type Cluster struct {
	// Order sends a request to the monitors, and decodes the JSON answer. It must have a timeout of its own, because
	// a restore also calls it with a context that never ends.
	Order func(ctx context.Context, method, path string, message, answer any) error
	// Primary returns a service that follows the primary of a map, until end is called.
	Primary func(protocol.MapID) (_ kv.Service, end func())
	// Standby has Dial and Authorization for connections to standbys.
	Standby rpc.ClientOptions
	// Progress is called for each key, on the goroutine of Save or Restore. verb is "saving", "restoring" or
	// "checking".
	Progress func(verb, mapName string, done, total int)
}

// Map is a map that was saved, restored or checked.
type Map struct {
	Name     string      `json:"name"`
	Keys     int         `json:"keys"`
	Revision kv.Revision `json:"revision"`
	Node     string      `json:"node,omitempty"`   // after a backup: the node from which the first page was read
	Kept     string      `json:"kept,omitempty"`   // after a restore with Replace: the map that has the former keys
	Leased   int         `json:"leased,omitempty"` // after a check: how many of the keys have a lease
}

// Result is what was saved or restored.
type Result struct {
	Maps     []Map `json:"maps"`
	Settings bool  `json:"settings"`
	Users    int   `json:"users"`
	// Notes has a sentence for each other thing that a restore has done, or has left to the operator.
	Notes []string `json:"notes,omitempty"`
}

// resultOf returns a result without maps. s has the settings and users, and is nil if they were left out.
func resultOf(s *protocol.Saved) Result {
	if s == nil {
		return Result{}
	}
	return Result{Settings: true, Users: len(s.Users)}
}

// Save writes a backup of the named map. With an empty name it writes all maps, the users and the settings.
//
// Each map is saved as it was at one revision, while clients go on writing. The maps are read one after the other, so
// they are not from the same moment. After an error the output is incomplete, and a restore refuses it.
func (c Cluster) Save(ctx context.Context, to io.Writer, name string) (Result, error) {
	var inventory wire.Inventory
	if err := c.Order(ctx, http.MethodGet, wire.PathBackup, nil, &inventory); err != nil {
		return Result{}, err
	}
	h := header{Made: time.Now().UTC().Truncate(time.Second), Cluster: &inventory.Saved}
	h.Release, _ = version.Info()
	if name != "" {
		h.Cluster = nil
		inventory.Maps = slices.DeleteFunc(inventory.Maps, func(m wire.MapSource) bool { return m.Name != name })
		if len(inventory.Maps) == 0 {
			return Result{}, protocol.NoMap(name)
		}
	}
	for _, m := range inventory.Maps {
		h.Maps = append(h.Maps, m.Name)
	}
	w, err := newWriter(to, h)
	if err != nil {
		return Result{}, err
	}
	out := resultOf(h.Cluster)
	failed := map[string]bool{}
	for _, m := range inventory.Maps {
		saved, err := c.saveMap(ctx, w, m, failed)
		if problem.CodeOf(err) == problem.Compacted {
			err = problem.Errorf(problem.Compacted, "its revision %s was compacted while the backup paused "+
				"or changed to another node: repeat the backup", saved.Revision)
		}
		if err != nil {
			return Result{}, fmt.Errorf("save map %s: %w", m.Name, err)
		}
		out.Maps = append(out.Maps, saved)
	}
	return out, nil
}

// saveMap writes one map. It reads from a standby to spare the primary, and continues at the primary if the standby
// fails. failed collects the addresses of such standbys, and later maps skip them. To wait for a dead standby again
// for each of 1,000 maps would take most of an hour.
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
				standbyCtx, cancel := context.WithTimeout(ctx, standbyTimeout)
				defer cancel()
				if page, err := standby.Range(standbyCtx, r); err == nil {
					return page, nil
				}
				failed[o.Address] = true
			}
			return primary.Range(ctx, r)
		}
	}
	first, all, err := readPages(ctx, read, kv.RangeRequest{Map: m.Map, Source: kv.ForBackup})
	if err != nil {
		return Map{}, err
	}
	line := mapLine{Map: m.Name, Revision: first.Revision, Keys: first.Count}
	saved := Map{Name: m.Name, Keys: first.Count, Revision: first.Revision, Node: first.Node}
	return saved, w.writeMap(line, c.withProgress("saving", line, all))
}

// readPages starts to read a whole map, or its stage. It returns the first page at once, because the caller needs the
// revision and the number of keys before the keys. all yields the entries of that page and reads the others.
//
// Later pages of a map are read at the revision of the first. A stage has no history, so all fails if the stage
// changes between two pages.
func readPages(ctx context.Context, read kv.Read, r kv.RangeRequest) (first *kv.RangeResult, all keySource, err error) {
	r.End = kv.NoEnd
	next := func() (*kv.RangeResult, error) {
		// Pass a copy, because an abandoned attempt may still use the request after read has returned.
		page, err := read(ctx, new(r))
		if err != nil {
			return nil, err
		}
		page.Close() // This only releases a server's memory quota. In a client the entries stay valid.
		if page.Details == nil || (page.More && len(page.Entries) == 0) {
			return nil, errors.New("a page of the answer is not complete: do all processes run the same release?")
		}
		return page, nil
	}
	first, err = next()
	if err != nil {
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

// withProgress returns a source with the entries of all, which calls Progress for each of them.
func (c Cluster) withProgress(verb string, m mapLine, all keySource) keySource {
	return func(take func(kv.Saved) error) error {
		done := 0
		return all(func(e kv.Saved) error {
			done++
			c.Progress(verb, m.Map, done, m.Keys)
			return take(e)
		})
	}
}
