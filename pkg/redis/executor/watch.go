package executor

import "understudy.example/pkg/kv"

// WatchSet holds the keys of WATCH.
type WatchSet map[string]WatchedKey

// WatchedKey is the state of a key when it was watched.
type WatchedKey struct {
	Version
	Since kv.Revision // of the map
}

// findsWatchedChange reports whether one of the program's watched keys has changed. A key that exists shows any change in
// its version. One that is missing could have been created and deleted again, which only the map's history shows.
func (x *Execution) findsWatchedChange() bool {
	var stillMissing []kv.Cond
	for key, watched := range x.program.Watched {
		it := x.item(key)
		it.isUsed = true
		it.isWatched = true
		if it.DiffersFrom(watched.Version) {
			return true
		}
		if !it.Exists && watched.Since < x.workspace.Revision {
			stillMissing = append(stillMissing, kv.UnchangedSince(key, "", watched.Since))
		}
	}
	return len(stillMissing) > 0 && !x.Source.Holds(stillMissing)
}
