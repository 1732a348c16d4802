package commands

import (
	"math/rand/v2"
	"strconv"
	"sync"

	"github.com/hashicorp/golang-lru/v2/simplelru"
	"github.com/rs/zerolog"

	"understudy.example/pkg/redis/executor"
	"understudy.example/pkg/redis/resp"
	"understudy.example/pkg/sys/logs"
)

// This file implements the commands that list the keys of a database.

const (
	defaultScanCount = 10
	// minScanCount is the fewest keys that SCAN examines, because each call crosses the network. COUNT is only a hint.
	minScanCount = 100
	// maxScanCount limits the keys that one SCAN examines.
	maxScanCount = 5000
	// maxCursors is how many scans may be in progress.
	maxCursors = 1024
)

// KEYS pattern
func listKeys(c *executor.Call) resp.Reply {
	return resp.StringReplies(c.List(executor.Listing{Pattern: c.Args[1]}).Names)
}

// SCAN cursor [MATCH pattern] [COUNT count] [TYPE type]
//
// An unknown cursor starts over, which is correct because a scan may repeat keys. An error would be
// permanent for an application that stores its cursor.
func (t *cursorTable) scan(c *executor.Call) resp.Reply {
	cursor := cursorArg(c.Args[1])
	o := parseScanOptions(c.Args[2:])
	if cursor != 0 { // The primary lists everything at once, and so never returns one either.
		c.RequireProxy()
	}

	start, ok := t.resume(cursor)
	if !ok {
		t.log.Warn().Func(logs.Sampled()).Msg("restarting Redis SCAN: its cursor is from another proxy, or has been evicted")
	}

	page := c.List(executor.Listing{Pattern: o.pattern, TypeName: o.typeName, Start: start, Limit: max(o.count, minScanCount)})
	return scanReply(t.add(page.Next), resp.StringReplies(page.Names))
}

func cursorArg(text string) uint64 {
	cursor, err := strconv.ParseUint(text, 10, 64)
	executor.Check(err == nil, "ERR invalid cursor")
	return cursor
}

type scanOptions struct {
	pattern  string
	count    int
	typeName *string // nil means any type
}

func parseScanOptions(args words) scanOptions {
	o := scanOptions{pattern: "*", count: defaultScanCount}
	for len(args) > 0 {
		switch {
		case args.accept("MATCH"):
			o.pattern = args.next()
		case args.accept("TYPE"):
			o.typeName = new(args.next())
		default:
			args.expect("COUNT")
			count := integerArg(args.next())
			executor.Check(count >= 1, resp.ReplySyntaxError)
			o.count = atMost(count, maxScanCount)
		}
	}
	return o
}

// cursorTable maps SCAN's cursors to the keys at which they continue. Clients parse a cursor as an integer, so it cannot
// contain the key. Their pools may send it on any connection. It is safe for concurrent use.
type cursorTable struct {
	log zerolog.Logger

	mu   sync.Mutex // guards the fields below
	last uint64
	// A cursor stays valid after its use, for retries. It then moves to used, so that a long scan does not evict others.
	unused, used *simplelru.LRU[uint64, string]
}

func newCursorTable(log zerolog.Logger) *cursorTable {
	// The origin is random, so that another process's cursor is detected. JavaScript's integers end at 2^53.
	t := &cursorTable{log: log, last: rand.Uint64N(1 << 52)}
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
	t.last++
	t.unused.Add(t.last, key)
	return t.last
}

// resume returns the key at which a cursor continues. The cursor 0 starts at "".
func (t *cursorTable) resume(cursor uint64) (key string, ok bool) {
	if cursor == 0 {
		return "", true
	}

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
