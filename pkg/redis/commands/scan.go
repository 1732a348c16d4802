package commands

import (
	"strconv"

	"understudy.example/pkg/redis/executor"
	"understudy.example/pkg/redis/resp"
)

// This file implements the commands that list the keys of a database.

const (
	defaultScanCount = 10
	// minScanCount is the fewest keys that SCAN examines, because each call crosses the network. COUNT is only a hint.
	minScanCount = 100
	// maxScanCount limits the keys that one SCAN examines.
	maxScanCount = 5000
)

// DBSIZE
func dbsize(c *executor.Call) resp.Reply {
	return int64(c.List(executor.Listing{OnlyCounts: true}).Count)
}

// KEYS pattern
func listKeys(c *executor.Call) resp.Reply {
	return resp.StringReplies(c.List(executor.Listing{Pattern: c.Args[1]}).Names)
}

// SCAN cursor [MATCH pattern] [COUNT count] [TYPE type]
//
// If a cursor's key cannot be found, the scan starts over, which is correct because it may repeat keys. An error would be
// permanent for an application that stores its cursor.
func (t *cursorTable) scan(c *executor.Call) resp.Reply {
	cursor := cursorArg(c.Args[1])
	o := parseScanOptions(c.Args[2:])

	start := ""
	if cursor != 0 {
		c.RequireProxy()
		start = t.find(c, cursor, o.pattern)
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
