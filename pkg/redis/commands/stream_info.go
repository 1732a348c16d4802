package commands

import (
	"cmp"
	"math"
	"strconv"

	"understudy.example/pkg/redis/ascii"
	"understudy.example/pkg/redis/collection"
	"understudy.example/pkg/redis/executor"
	"understudy.example/pkg/redis/resp"
)

// This file has the commands that describe streams and their consumer groups.

// XPENDING key group [[IDLE min-idle-time] start end count [consumer]]
func xpending(c *executor.Call) resp.Reply {
	args := words(c.Args[3:])
	if len(args) == 0 {
		return summarizePending(c, openGroup(c, 0, c.Args[2], noGroup))
	}

	executor.Check(3 <= len(args) && len(args) <= 6, resp.ReplySyntaxError)
	var minIdle int64
	if args.accept("IDLE") {
		minIdle = integerArg(args.next())
	}
	low, high := args.next(), args.next()
	count := max(0, integerArg(args.next()))
	interval := parseStreamInterval(low, high)

	g := openGroup(c, 0, c.Args[2], noGroup)
	list := g.Pending()
	if len(args) > 0 {
		list = g.PendingOf(args.next())
	}

	span := interval.spanIn(list)
	if minIdle <= 0 { // Every delivery matches, so later pages need not be read ahead.
		span = limitSpan(span, 0, count)
	}

	var replies []resp.Reply
	for d := range list.Range(span) {
		if int64(len(replies)) >= count {
			break
		}
		if idle := idleTime(c, d.Time); idle >= minIdle {
			replies = append(replies, []resp.Reply{c.Hold(d.ID.String()), c.Hold(d.Consumer), idle, d.Count})
		}
	}
	return replies
}

func summarizePending(c *executor.Call, g collection.Group) resp.Reply {
	total := g.Pending().Len()
	if total == 0 {
		return []resp.Reply{int64(0), nil, nil, resp.NullArray{}}
	}

	var owners []resp.Reply
	for consumer := range g.Consumers() {
		if count := g.PendingOf(consumer.Name).Len(); count > 0 {
			owners = append(owners, []resp.Reply{c.Hold(consumer.Name), strconv.Itoa(count)})
		}
	}

	idAt := func(rank int) string { return g.Pending().IDs(collection.Span{From: rank, To: rank + 1})[0].String() }
	return []resp.Reply{int64(total), idAt(0), idAt(total - 1), owners}
}

// XINFO GROUPS key
// XINFO CONSUMERS key group
// XINFO STREAM key [FULL [COUNT count]]
func xinfo(c *executor.Call) resp.Reply {
	var describe func(*executor.Call) resp.Reply
	switch {
	case IsSubcommand(c.Args, "GROUPS", 1):
		describe = listGroups
	case IsSubcommand(c.Args, "CONSUMERS", 2):
		describe = listConsumers
	case ascii.EqualFold(c.Args[1], "STREAM") && len(c.Items) > 0:
		describe = describeStream
	default:
		return RejectSubcommand(c.Args, "STREAM", "GROUPS", "CONSUMERS")
	}

	executor.Check(c.Items[0].Exists, replyNoSuchKey)
	return describe(c)
}

func listGroups(c *executor.Call) resp.Reply {
	var replies []resp.Reply
	for g := range c.OpenStream(0).Groups() {
		info := resp.MapReply{
			"name", c.Hold(g.Name),
			"consumers", int64(g.ConsumerCount()),
			"pending", int64(g.Pending().Len()),
		}
		replies = append(replies, appendProgress(info, g))
	}
	return replies
}

func listConsumers(c *executor.Call) resp.Reply {
	g := openGroup(c, 0, c.Args[3], noGroupInKey)

	var replies []resp.Reply
	for consumer := range g.Consumers() {
		inactive := int64(-1)
		if consumer.ActiveAt >= 0 {
			inactive = idleTime(c, consumer.ActiveAt)
		}

		replies = append(replies, resp.MapReply{
			"name", c.Hold(consumer.Name),
			"pending", int64(g.PendingOf(consumer.Name).Len()),
			"idle", idleTime(c, c.LastSeen(consumer)),
			"inactive", inactive,
		})
	}
	return replies
}

func appendProgress(info resp.MapReply, g collection.Group) resp.MapReply {
	lag := int64(g.Unread().Len())

	var read resp.Reply // Redis also reports null if it does not know.
	if additions, isKnown := g.Stream.Additions(); isKnown {
		read = additions - lag
	}
	return append(info, "last-delivered-id", g.LastID().String(), "entries-read", read, "lag", lag)
}

func describeStream(c *executor.Call) resp.Reply {
	s := c.OpenStream(0)
	first := minStreamID
	for id := range s.IDs(collection.Span{To: 1}) {
		first = id
	}

	// Clients require the fields of Redis 6, although there is no radix tree.
	info := resp.MapReply{
		"length", int64(s.Len()),
		"radix-tree-keys", int64(s.Len()+trimUnit-1) / trimUnit,
		"radix-tree-nodes", int64(1),
		"last-generated-id", s.LastID().String(),
	}
	if id, isKnown := s.MaxDeletedID(); isKnown {
		info = append(info, "max-deleted-entry-id", id.String())
	}
	if additions, isKnown := s.Additions(); isKnown {
		info = append(info, "entries-added", additions)
	}
	info = append(info, "recorded-first-entry-id", first.String())

	if len(c.Args) == 3 {
		info = append(info, "groups", int64(s.GroupCount()))
		return append(info, "first-entry", entryAt(c, s, 0), "last-entry", entryAt(c, s, s.Len()-1))
	}

	listed := parseFullOption(c.Args[3:])
	var groups []resp.Reply
	for g := range s.Groups() {
		groups = append(groups, describeGroup(c, g, listed))
	}
	return append(info, "entries", entryReplies(c, s, listed), "groups", groups)
}

// entryAt returns the reply for the entry with a rank, or nil if the stream is empty.
func entryAt(c *executor.Call, s collection.Stream, rank int) resp.Reply {
	if s.Len() == 0 {
		return nil
	}
	return entryReplies(c, s, collection.Span{From: rank, To: rank + 1})[0]
}

// parseFullOption returns the part of each list that XINFO STREAM FULL shows.
func parseFullOption(args words) collection.Span {
	const defaultCount = 10

	args.expect("FULL")
	listed := collection.Span{To: defaultCount}
	if args.accept("COUNT") {
		if count := integerArg(args.next()); count >= 0 {
			listed.To = cmp.Or(atMost(count, math.MaxInt32), math.MaxInt32)
		}
	}
	args.expectEnd()
	return listed
}

func describeGroup(c *executor.Call, g collection.Group, listed collection.Span) resp.Reply {
	var pending, consumers []resp.Reply
	for d := range g.Pending().Range(listed) {
		pending = append(pending, []resp.Reply{c.Hold(d.ID.String()), c.Hold(d.Consumer), d.Time, d.Count})
	}

	for consumer := range g.Consumers() {
		list := g.PendingOf(consumer.Name)
		var owned []resp.Reply
		for d := range list.Range(listed) {
			owned = append(owned, []resp.Reply{c.Hold(d.ID.String()), d.Time, d.Count})
		}
		consumers = append(consumers, resp.MapReply{
			"name", c.Hold(consumer.Name), "seen-time", c.LastSeen(consumer), "active-time", consumer.ActiveAt,
			"pel-count", int64(list.Len()), "pending", owned,
		})
	}

	info := appendProgress(resp.MapReply{"name", c.Hold(g.Name)}, g)
	return append(info, "pel-count", int64(g.Pending().Len()), "pending", pending, "consumers", consumers)
}
