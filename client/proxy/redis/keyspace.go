package redis

import (
	"errors"
	"math/rand/v2"
	"strconv"
	"strings"
	"sync"

	"github.com/hashicorp/golang-lru/v2/simplelru"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/protocol"
)

// This file implements the commands that cover a whole database.

const (
	defaultScanCount = 10
	// maxScanCount limits the keys that one SCAN examines, so that its reply stays below [kv.MaxRead].
	maxScanCount = 5000
	// maxCursors is how many scans may be in progress.
	maxCursors = 1024
)

func (c *conn) dbsize([]string) reply {
	all := kv.Op{Kind: kv.OpRange, End: kv.NoEnd, Limit: 1}
	reserved := listReservationsOp()
	reserved.Limit = 1

	res, err := c.txn(all, reserved)
	if err != nil {
		return replyForError(err)
	}
	return int64(res.Op(0).Count - res.Op(1).Count)
}

func (c *conn) flushdb(args []string) reply {
	if len(args) > 1 && !isSubcommand(args, "SYNC", 0) && !isSubcommand(args, "ASYNC", 0) {
		return replySyntaxError
	}
	if c.mapName == protocol.DefaultMapName { // Frameworks send FLUSHDB to clear their own cache.
		return errorf("FLUSHDB would delete every application's keys in the map default: " +
			"run understudy map create db1, and use database 1")
	}

	res, err := c.txn(kv.Op{Kind: kv.OpDelete, End: kv.NoEnd})
	if err != nil {
		return replyForError(err)
	}
	c.noteWrite(res.Replicas)
	return replyOK
}

// txn executes operations on the selected database.
func (c *conn) txn(ops ...kv.Op) (*kv.TxnResult, error) {
	id, err := c.mapID()
	if err != nil {
		return nil, err
	}
	return c.server.txn(c.ctx, &kv.Txn{Map: id, Then: ops})
}

func (c *conn) keys(args []string) reply {
	keys, _, err := c.list(args[1], "", 0)
	if err != nil {
		return replyForError(err)
	}
	return keys
}

func (c *conn) scan(args []string) reply {
	cursor, err := strconv.ParseUint(args[1], 10, 64)
	if err != nil {
		return errorf("invalid cursor")
	}
	o, rejection := parseScanOptions(args[2:])
	if rejection != nil {
		return rejection
	}
	if !o.includesStrings {
		return []reply{"0", []reply{}}
	}

	start, ok := c.server.cursors.resume(cursor)
	if !ok {
		return errorf("invalid cursor: it is from another proxy or has been evicted; scan again from 0")
	}
	keys, next, err := c.list(o.pattern, start, o.count)
	if err != nil {
		return replyForError(err)
	}
	return []reply{strconv.FormatUint(c.server.cursors.add(next), 10), keys}
}

type scanOptions struct {
	pattern         string
	count           int
	includesStrings bool // false if TYPE selects a type that Understudy does not have
}

func parseScanOptions(args []string) (scanOptions, reply) {
	o := scanOptions{pattern: "*", count: defaultScanCount, includesStrings: true}
	for ; len(args) > 0; args = args[2:] {
		if len(args) == 1 {
			return o, replySyntaxError
		}

		switch strings.ToUpper(args[0]) {
		case "MATCH":
			o.pattern = args[1]
		case "TYPE":
			o.includesStrings = strings.EqualFold(args[1], "string")
		case "COUNT":
			count, ok := parseInteger(args[1])
			if !ok {
				return o, replyNotInteger
			}
			if count < 1 {
				return o, replySyntaxError
			}
			o.count = int(min(count, maxScanCount))
		default:
			return o, replySyntaxError
		}
	}
	return o, nil
}

var errTooManyMatches = errors.New("the matching keys exceed 8 MiB: use SCAN")

// list examines up to limit keys from start on, or all if limit is 0, and returns those that match pattern. next is where
// to continue, or "" at the end.
func (c *conn) list(pattern, start string, limit int) (keys []reply, next string, err error) {
	id, err := c.mapID()
	if err != nil {
		return nil, "", err
	}

	// Keys are ordered, so only those with the pattern's prefix need to be read.
	prefix := literalPrefix(pattern)
	prefix = prefix[:min(len(prefix), kv.MaxKey)]
	request := &kv.RangeRequest{Map: id, Key: max(prefix, start), End: kv.PrefixEnd(prefix), Limit: limit}
	if request.End != kv.NoEnd {
		request.Key = min(request.Key, request.End)
	}
	res, err := c.server.Service.Range(c.ctx, request)
	if err != nil {
		return nil, "", err
	}
	defer res.Close()

	bytes := 0
	for !res.Last() {
		entries, err := res.Next(c.ctx)
		if err != nil {
			return nil, "", err
		}

		for _, e := range entries {
			if !isReservation(e.Key) && matchGlob(pattern, e.Key) {
				keys = append(keys, strings.Clone(e.Key)) // The original would pin the page's values.
				bytes += elementBytes + len(e.Key)
			}
			next = kv.After(e.Key)
		}
		if bytes > kv.MaxRead {
			return nil, "", errTooManyMatches
		}
	}

	if !res.More {
		next = ""
	}
	return keys, next, nil
}

// cursorTable maps SCAN's cursors to the keys at which they continue. Clients parse a cursor as an integer, so it cannot
// contain the key. Their pools may send it on any connection. It is safe for concurrent use.
type cursorTable struct {
	mu   sync.Mutex
	last uint64
	// A cursor stays valid after its use, for retries. It then moves to used, so that a long scan does not evict others.
	unused, used *simplelru.LRU[uint64, string]
}

func newCursorTable() *cursorTable {
	// The origin is random, so that another process's cursor is detected. JavaScript's integers end at 2^53.
	t := &cursorTable{last: rand.Uint64N(1 << 52)}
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
