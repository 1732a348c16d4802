// Package backup saves a cluster's data to a stream and restores it. It runs in the client and holds only a few pages
// of keys in memory, except that [Check] indexes large Redis collections.
//
// The entry points are [Cluster.Save], [Cluster.Restore] and [PartialRestore]. [Check] and [IsIntact] verify a backup
// offline. Start with format.go, which describes the file format; sources.go selects the replica that each map is read
// from. "Backups and restores" in pkg/kv/DESIGN.md describes the server side of a restore.
//
// The package may import pkg and the CLI's other packages, except cli.
package backup

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"slices"
	"time"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/kv/redisformat"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/version"
	"understudy.example/pkg/transport/rpc"
	"understudy.example/pkg/transport/wire"
)

// Cluster provides access to the cluster being saved or restored. Its connections require admin permission, or read
// permission to save a single map. All fields are required.
type Cluster struct {
	// Request sends a request to the monitors and decodes the JSON response. It must apply its own timeout, because a
	// restore also calls it with a context that is never canceled.
	Request func(ctx context.Context, method, path string, req, response any) error
	// Primary returns a service that tracks the map's primary until release is called.
	Primary func(protocol.MapID) (_ kv.Service, release func())
	// Standby supplies Dial and Authorization for direct connections to standbys and other replicas.
	Standby rpc.ClientOptions
	// Progress is called for each key, on the goroutine of Save or Restore. verb is "saving", "restoring" or
	// "checking".
	Progress func(verb, mapName string, done, total int)
}

// Map summarizes a map that was saved, restored or checked.
type Map struct {
	Name        string      `json:"name"`
	Keys        int         `json:"keys"`
	Revision    kv.Revision `json:"revision,omitzero"`      // 0 if a [PartialRestore] wrote nothing
	Node        string      `json:"node,omitempty"`         // set by Save: the node that served the first page
	RetainedMap string      `json:"retained_map,omitempty"` // set by Restore with Replace: the map holding the previous keys
	Leased      int         `json:"leased,omitempty"`       // set by Check: number of keys with a lease
	Expiring    int         `json:"expiring,omitempty"`     // set by Check: number of keys with a deadline
	// Internal is how many of Keys are internal to the Redis layer, such as the pages of collections.
	Internal int `json:"internal,omitempty"`
	// SkippedExpired is the number of keys that a restore omitted because their deadline had passed. Keys excludes them.
	SkippedExpired int `json:"skipped_expired,omitempty"`
	// SkippedLeased is the number of keys with a lease that a [PartialRestore] omitted. Keys excludes them.
	SkippedLeased int `json:"skipped_leased,omitempty"`
	// Identical, Kept and Overwritten count the live keys that a [PartialRestore] found. Only Overwritten is part of Keys.
	Identical   int `json:"identical,omitempty"`
	Kept        int `json:"kept,omitempty"`
	Overwritten int `json:"overwritten,omitempty"`
	// OmittedCaches lists the Redis databases that are caches in the backup. Keys excludes their contents.
	OmittedCaches []int `json:"omitted_caches,omitempty"`
}

// Result summarizes a backup or restore.
type Result struct {
	Maps     []Map `json:"maps"`
	Settings bool  `json:"settings"`
	Users    int   `json:"users"`
	// Location is the backup's path or URL, if the CLI named or selected it.
	Location string `json:"location,omitempty"`
	// DryRun is set if a restore changed nothing, and reports what it would do.
	DryRun bool `json:"dry_run,omitempty"`
	// Notes describes anything else that a restore did or left to the operator.
	Notes []string `json:"notes,omitempty"`
	Gaps

	record *wire.BackupRecord // set by Save: the request for [Cluster.Record]; nil if there is nothing to record
}

// newResult returns a result with no maps. s holds the settings and users, or is nil if they were omitted.
func newResult(s *protocol.BackupMetadata) Result {
	if s == nil {
		return Result{}
	}
	return Result{Settings: true, Users: len(s.Users)}
}

// noteExpiredKeys adds a note if keys were skipped as expired. A wrong clock can make all of them appear expired.
func (r *Result) noteExpiredKeys() {
	if slices.ContainsFunc(r.Maps, func(m Map) bool { return m.SkippedExpired > 0 }) {
		r.Notes = append(r.Notes, "keys that have expired by this machine's clock were skipped: "+
			"to restore them with the TTL that they had left in the backup, add --ignore-age")
	}
}

// Save writes a backup of the named map or, if name is empty, of all maps, users and settings.
//
// Each map is a consistent snapshot at one revision, and writes continue during the backup. Maps are read sequentially,
// so the snapshots are not consistent with each other.
//
// If name is empty, an unreadable map is marked as missing in the output and skipped. If the backup is intact but has
// such [Gaps], Save returns both the result and [ErrIncomplete]. After any other error the output is truncated, and a
// restore rejects it.
func (c Cluster) Save(ctx context.Context, dst io.Writer, name string) (Result, error) {
	inventory, err := c.Inventory(ctx, name)
	if err != nil {
		return Result{}, err
	}
	return c.SaveInventory(ctx, dst, name, inventory)
}

// SaveInventory is like [Cluster.Save], for a caller that has already called [Cluster.Inventory] with the same name.
func (c Cluster) SaveInventory(ctx context.Context, dst io.Writer, name string, inventory wire.Inventory) (Result, error) {
	h := newHeader(inventory)
	if name == "" {
		h.Cluster = (*metadata)(&inventory.Metadata)
		h.Restoring = inventory.Restoring
	}

	w, err := newWriter(dst, h)
	if err != nil {
		return Result{}, err
	}
	out := newResult(h.Cluster.state())
	out.SourceNode, out.NodeRestarted, out.Restoring = h.SourceNode, h.NodeRestarted, h.Restoring
	srcs := newSources(c, inventory)
	for _, m := range inventory.Maps {
		saved, maybeStale, err := c.saveMap(ctx, w, m, srcs)
		if maybeStale {
			out.MaybeStale = append(out.MaybeStale, m.Name)
		}
		if problem.CodeOf(err) == problem.Compacted {
			err = problem.Errorf(problem.Compacted, "revision %s was compacted while the backup was stalled "+
				"or switching nodes: retry the backup", saved.Revision)
		}
		if err == nil {
			out.Maps = append(out.Maps, saved)
			continue
		}

		// A backup of the whole cluster marks an unreadable map as missing and continues.
		if name == "" && ctx.Err() == nil {
			missing := newMissing(m.Name, err.Error())
			out.Missing = append(out.Missing, missing)
			err = w.writeMissing(missing)
		}
		if err != nil {
			return Result{}, fmt.Errorf("save map %s: %w", m.Name, err)
		}
	}

	if err := out.check(); err != nil {
		return out, err
	}
	out.record = inventory.Record
	return out, nil
}

// newHeader returns the header for the maps of inventory, without the settings and users.
func newHeader(inventory wire.Inventory) header {
	h := header{
		CreatedAt:  time.Now().UTC().Truncate(time.Second),
		SourceNode: inventory.SourceNode, NodeRestarted: inventory.Restarted,
	}
	h.Release, _ = version.Info()
	for _, m := range inventory.Maps {
		h.Maps = append(h.Maps, m.Name)
	}
	return h
}

// Inventory fetches the list of what to back up for the named map, or for the cluster.
func (c Cluster) Inventory(ctx context.Context, name string) (out wire.Inventory, err error) {
	path := wire.PathBackup
	if name != "" {
		path = wire.PathMapBackup + "/" + url.PathEscape(name)
	}
	err = c.Request(ctx, http.MethodGet, path, nil, &out)
	if name == "" && problem.CodeOf(err) == problem.Forbidden {
		return out, fmt.Errorf("%w: with read permission, save a single map with --map NAME", err)
	}
	return out, err
}

// Record reports a result of [Cluster.Save] to the monitors so that the status shows the time of the last backup. Call
// it only after the output is durable. It is a no-op for a single-map or incomplete backup, and if the cluster does not
// record backups.
func (c Cluster) Record(ctx context.Context, saved Result) error {
	if saved.record == nil {
		return nil
	}
	return c.Request(ctx, http.MethodPut, wire.PathBackup, saved.record, new(struct{}))
}

// saveMap writes one map. If its latest state is unavailable, it falls back to the most recent reachable replica.
func (c Cluster) saveMap(
	ctx context.Context, w *writer, m wire.MapSource, srcs *sources,
) (_ Map, maybeStale bool, _ error) {
	var omitted caches
	read, release := srcs.latestReader(m)
	defer release()
	first, entries, err := readPages(ctx, omitted.skip(read), kv.RangeRequest{Map: m.Map, Source: kv.ForBackup})
	if err != nil {
		node := srcs.latestReplica(ctx, m)
		if node == "" {
			return Map{}, false, err
		}
		read, release = srcs.replicaReader(node, m.Map, replicaTimeout)
		defer release()
		first, entries, err = readPages(ctx, omitted.skip(read), staleRead(node, m.Map))
		if err != nil {
			return Map{}, false, err
		}
		maybeStale = true
	}

	numOmitted, err := countOmitted(ctx, read, m.Map, first)
	saved := Map{Name: m.Name, Keys: first.Count - numOmitted, Revision: first.Revision, Node: first.Node}
	if err != nil {
		return saved, false, err
	}

	line := mapLine{Map: m.Name, Revision: first.Revision, Keys: saved.Keys, MaybeStale: maybeStale, Limit: m.Limit}
	err = w.writeMap(line, c.withProgress("saving", line, saved.countInternal(omitted.omit(entries))))
	saved.OmittedCaches = omitted.databases()
	return saved, maybeStale, err
}

// readPages starts a paginated read of a map or its stage. It fetches the first page eagerly, because the caller needs
// the revision and key count up front. entries yields that page's entries and fetches the remaining pages.
//
// Later pages of a map are read at the first page's revision. A stage has no history, so entries fails if the stage
// changes between pages.
func readPages(ctx context.Context, read kv.Read, r kv.RangeRequest) (first *kv.RangeResult, entries keySource, err error) {
	r.End = kv.NoEnd
	r.WithTTLs = true
	var arrived time.Time // when the latest page was received
	next := func() (*kv.RangeResult, error) {
		// Pass a copy, because an abandoned attempt may still use the request after read has returned.
		page, err := read(ctx, new(r))
		if err != nil {
			return nil, err
		}

		arrived = time.Now()
		page.Close() // only releases server-side memory quota; in a client the entries stay valid
		if page.Details == nil || (page.More && len(page.Entries) == 0) {
			return nil, errors.New("incomplete page in response: check that all processes run the same release")
		}
		return page, nil
	}
	first, err = next()
	if err != nil {
		return nil, nil, err
	}
	if r.Source == kv.ForBackup {
		first.Revision = cmp.Or(r.At, first.Revision) // A response reports the map's current revision.
		r.Consistency, r.At, r.MinRevision = kv.Session, first.Revision, first.Revision
	}
	return first, func(yield func(entry) error) (err error) {
		for page := first; err == nil; page, err = next() {
			if page.Details.Stage != first.Details.Stage {
				return problem.Errorf(problem.StaleVersion, "another restore of the map has started")
			}
			for i, e := range page.Entries {
				if err := yield(newEntry(e, page.Details.TTLs[i], arrived)); err != nil {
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

// countInternal wraps entries so that they are counted in m.Internal.
func (m *Map) countInternal(entries keySource) keySource {
	return func(yield func(entry) error) error {
		return entries(func(e entry) error {
			if redisformat.IsInternal(e.Key) {
				m.Internal++
			}
			return yield(e)
		})
	}
}

// withProgress wraps entries so that Progress is called for each entry.
func (c Cluster) withProgress(verb string, m mapLine, entries keySource) keySource {
	return func(yield func(entry) error) error {
		done := 0
		return entries(func(e entry) error {
			done++
			c.Progress(verb, m.Map, done, m.Keys)
			return yield(e)
		})
	}
}
