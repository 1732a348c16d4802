package backup

import (
	"context"
	"errors"
	"fmt"
	"io"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/transport/wire"
)

// SaveRevision writes a backup of the named map as it was at a revision that the nodes still retain. The result is an
// ordinary backup of one map, which [Cluster.Record] ignores. Nothing is written if the revision is unavailable from the
// start.
//
// A touch has no revision, so each key gets the last deadline that it had before it was next modified or deleted.
func (c Cluster) SaveRevision(ctx context.Context, dst io.Writer, name string, at kv.Revision) (Result, error) {
	inventory, err := c.Inventory(ctx, name)
	if err != nil {
		return Result{}, err
	}
	if len(inventory.Maps) != 1 {
		return Result{}, fmt.Errorf("save map %s: the cluster listed %d maps, expected 1", name, len(inventory.Maps))
	}

	saved, err := c.saveMapAt(ctx, dst, inventory, at)
	if err != nil {
		return Result{}, fmt.Errorf("save map %s: %w", name, explainCompacted(err, at))
	}
	return Result{Maps: []Map{saved}}, nil
}

// saveMapAt writes the header and the only map of inventory.
func (c Cluster) saveMapAt(ctx context.Context, dst io.Writer, inventory wire.Inventory, at kv.Revision) (Map, error) {
	m := inventory.Maps[0]
	read, release := newSources(c, inventory).latestReader(m)
	defer release()

	// Unlike saveMap, read through the caches. A node retains an earlier state across a compaction only for a reader
	// that continues exactly where its last page ended.
	first, entries, err := readPages(ctx, read, kv.RangeRequest{Map: m.Map, Source: kv.ForBackup, At: at})
	if err != nil {
		return Map{}, err
	}
	numOmitted, err := countOmitted(ctx, read, m.Map, first)
	if err != nil {
		return Map{}, err
	}

	w, err := newWriter(dst, newHeader(inventory))
	if err != nil {
		return Map{}, err
	}

	var omitted caches
	line := mapLine{Map: m.Name, Revision: at, Keys: first.Count - numOmitted, Limit: m.Limit}
	saved := Map{Name: m.Name, Keys: line.Keys, Revision: at, Node: first.Node}
	if err := w.writeMap(line, c.withProgress("saving", line, saved.countInternal(omitted.omit(entries)))); err != nil {
		return Map{}, err
	}

	saved.OmittedCaches = omitted.databases()
	return saved, nil
}

// explainCompacted replaces the advice of a compacted error, because neither a retry nor the current state would help.
func explainCompacted(err error, at kv.Revision) error {
	var cause *problem.Error
	if !errors.As(err, &cause) || cause.Code != problem.Compacted {
		return err
	}

	if cause.Seq == 0 { // The history has the revision, but was loaded from a snapshot, which omits such TTLs.
		return problem.Errorf(problem.Compacted,
			"the TTL of a lease at revision %s is no longer retained: restore an earlier backup instead", at)
	}
	return problem.Errorf(problem.Compacted,
		"revision %s is no longer retained, because the history now starts at %d: restore an earlier backup instead",
		at, cause.Seq)
}
