package commands

import (
	"slices"
	"strings"
	"sync"

	"github.com/cespare/xxhash/v2"
	"github.com/hashicorp/golang-lru/v2/simplelru"
	"github.com/rs/zerolog"

	"understudy.example/pkg/redis/executor"
	"understudy.example/pkg/sys/logs"
)

// Clients parse a cursor of SCAN as an integer, so it cannot contain the key at which the scan continues. It is a hash of
// that key instead, which means the same in every proxy, and after a restart. A proxy remembers the keys of the cursors that
// it has issued. It finds that of any other by listing names until one has the hash.

const (
	// maxCursors is how many scans may be in progress without needing a search.
	maxCursors = 1024
	// maxSearchStarts limits the recent positions at which a search begins.
	maxSearchStarts = 8
	// A search lists minSearchKeys keys from each start in turn, and then twice as many each time, up to maxSearchKeys.
	minSearchKeys = 1 << 10
	maxSearchKeys = 1 << 16
	// maxProgramSearchKeys ends the search of a script or transaction before it exceeds the limit on that program's reads.
	maxProgramSearchKeys = 1 << 19
)

// cursorOf returns the cursor that continues at key. It is not 0, and JavaScript can represent it.
func cursorOf(key string) uint64 { return max(1, xxhash.Sum64String(key)>>12) }

// cursorTable maps recent cursors to their keys. It is safe for concurrent use.
type cursorTable struct {
	log zerolog.Logger

	mu sync.Mutex // guards the fields below
	// A cursor is kept after its use, for retries. It then moves to used, so that a long scan does not evict others.
	unused, used *simplelru.LRU[uint64, string]
}

func newCursorTable(log zerolog.Logger) *cursorTable {
	t := &cursorTable{log: log}
	t.unused, _ = simplelru.NewLRU[uint64, string](maxCursors, nil) // It fails only for an invalid size.
	t.used, _ = simplelru.NewLRU[uint64, string](maxCursors, nil)
	return t
}

// add returns a cursor that continues at key, or 0 if key is "".
func (t *cursorTable) add(key string) uint64 {
	if key == "" {
		return 0
	}

	t.mu.Lock()
	defer t.mu.Unlock()
	t.unused.Add(cursorOf(key), key)
	return cursorOf(key)
}

// resume returns the key of a cursor that the table has.
func (t *cursorTable) resume(cursor uint64) (key string, ok bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	key, ok = t.unused.Peek(cursor)
	if !ok {
		return t.used.Get(cursor)
	}

	t.unused.Remove(cursor)
	t.used.Add(cursor, key)
	return key, true
}

// find returns the key at which a cursor continues a scan for pattern, or "" if it is not found.
func (t *cursorTable) find(c *executor.Call, cursor uint64, pattern string) string {
	if key, ok := t.resume(cursor); ok {
		return key
	}

	keyPrefix := c.Database().KeyPrefix()
	listing := executor.Listing{Database: c.Database(), Pattern: pattern}
	listing.Match = func(name string) bool { return cursorOf(keyPrefix+name) == cursor }
	prefix, _ := listing.Prefix() // The listings report the error.

	// Each part of the range is searched only once, because the search from one start ends at the next.
	starts := t.searchStarts(prefix)
	positions := slices.Clone(starts)
	searched := 0
	for listing.Limit = minSearchKeys; len(positions) > 0; listing.Limit = min(2*listing.Limit, maxSearchKeys) {
		if searched += listing.Limit * len(positions); searched > maxProgramSearchKeys && c.IsInProgram() {
			break
		}

		var next []string
		for _, listing.Start = range positions {
			page := c.List(listing)
			if len(page.Names) > 0 {
				return keyPrefix + page.Names[0]
			}

			wasReached := func(start string) bool { return listing.Start < start && start <= page.Next }
			if page.Next != "" && !slices.ContainsFunc(starts, wasReached) {
				next = append(next, page.Next)
			}
		}
		positions = next
	}

	t.log.Warn().Func(logs.Sampled()).Msg("restarting Redis SCAN: its cursor is from elsewhere, and its key was not found")
	return ""
}

// searchStarts returns the keys with a prefix at which to search, the most promising first. A cursor that was issued here
// and never came back may have been continued by another proxy, whose own cursor then lies shortly after it.
func (t *cursorTable) searchStarts(prefix string) (starts []string) {
	t.mu.Lock()
	defer t.mu.Unlock()

	for _, key := range slices.Backward(t.unused.Values()) {
		if len(starts) < maxSearchStarts && strings.HasPrefix(key, prefix) {
			starts = append(starts, key)
		}
	}
	return append(starts, prefix)
}
