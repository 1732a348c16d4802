package engine

import (
	"context"
	"slices"

	"understudy.example/pkg/kv"
)

// This file implements WATCH. A key that exists shows any change in its version. One that is missing could have been created
// and deleted again, which only the map's history shows.

// maxWatchConditions is the number of missing keys that one request checks. Even the longest then fit.
const maxWatchConditions = 512

// WatchSet holds the keys of WATCH.
type WatchSet map[string]watchedKey

// watchedKey is the state of a key when it was watched.
type watchedKey struct {
	version
	since kv.Revision // of the map
}

// Watch adds the named keys to watched, except those that it has already. See [NewTransaction].
func (c *Conn) Watch(ctx context.Context, watched WatchSet, db Database, names []string) error {
	keys, err := db.keysOf(names)
	if err != nil {
		return err
	}

	// The parts need not agree, because watching a key too early can only abort the transaction.
	return readInParts(appendReads(nil, keys, false), func(part []keyRead) (int, error) {
		res, err := c.read(ctx, part)
		if err != nil {
			return 0, err
		}

		for i, r := range part {
			if _, isWatched := watched[r.key]; !isWatched {
				watched[r.key] = watchedKey{r.parse(res.Op(i)).version, res.Revision}
			}
		}
		return res.Size(), nil
	})
}

// findsWatchedChange reports whether one of the program's watched keys has changed. Otherwise the commit validates them.
func (x *execution) findsWatchedChange() (found bool) {
	s := &x.round.snapshot

	var stillMissing []kv.Cond
	for key, watched := range x.program.watched {
		it := x.item(key)
		it.isUsed = true
		it.isWatched = true
		if it.differsFrom(watched.version) {
			return true
		}
		if !it.Exists && watched.since < s.revision {
			stillMissing = append(stillMissing, kv.UnchangedSince(key, "", watched.since))
		}
	}

	// Leaving this to the commit would make the primary's writer search the history, and would look like a conflict.
	for conditions := range slices.Chunk(stillMissing, maxWatchConditions) {
		x.readLate(func() error {
			res, err := s.read(nil, nestedOp(&kv.Txn{If: conditions}))
			found = err == nil && !res.Op(0).Txn.Succeeded
			return err
		})
		if found {
			break
		}
	}
	return found
}

// watchesMissing reports whether key is watched, and has been missing as far as the connection knows.
func (p *Program) watchesMissing(key string) bool {
	watched, ok := p.watched[key]
	return ok && watched.version == version{}
}

// noteCreatedKeys marks the watched, missing keys that the program found or created. Below feature level 4, EXEC cannot
// detect that such a key was deleted again, but must not commit if the client has seen it. If the creation then fails to
// commit, EXEC aborts needlessly, which is safe.
func (p *Program) noteCreatedKeys(accesses []itemAccess) {
	for _, a := range accesses {
		if p.watchesMissing(a.item.Key) && a.item.differsFrom(version{}) {
			p.watched[a.item.Key] = watchedKey{version: versionChanged}
		}
	}
}
