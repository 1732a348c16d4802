package commands

import (
	"slices"
	"strconv"

	"understudy.example/pkg/redis/ascii"
	"understudy.example/pkg/redis/collection"
	"understudy.example/pkg/redis/executor"
	"understudy.example/pkg/redis/keyevent"
	"understudy.example/pkg/redis/resp"
)

// This file implements the pops from several keys, which lists and sorted sets share.

// end is an end of a list or a sorted set.
type end bool

const (
	head end = false // the left, or the lowest score
	tail end = true
)

// span selects up to count elements, beginning at e.
func (e end) span(c *collection.Collection, count int64) collection.Span {
	return limitSpan(collection.Span{To: c.Len(), Reverse: e == tail}, 0, count)
}

// choose returns the event for e.
func (e end) choose(forHead, forTail keyevent.Event) keyevent.Event {
	if e == head {
		return forHead
	}
	return forTail
}

// optionalCount parses the count that may follow the key of a pop.
func optionalCount(args []string) (count int64, isGiven bool) {
	executor.Check(len(args) <= 3, resp.ReplySyntaxError)
	if len(args) == 2 {
		return 1, false
	}
	return integerAtLeast(args[2], 0, replyNotPositive), true
}

func firstOrNil(replies []resp.Reply) resp.Reply {
	if len(replies) == 0 {
		return nil
	}
	return replies[0]
}

// popFamily describes the pops of one type.
type popFamily struct {
	kind               collection.Type
	headName, tailName string
	// pop takes up to count elements from an existing key. A sorted set returns a score after each.
	pop func(c *executor.Call, key int, e end, count int64) []resp.Reply
}

func (f popFamily) parseEnd(word string) end {
	if ascii.EqualFold(word, f.headName) {
		return head
	}
	executor.Check(ascii.EqualFold(word, f.tailName), resp.ReplySyntaxError)
	return tail
}

// BLPOP|BRPOP|BZPOPMIN|BZPOPMAX key [key ...] timeout
func (f popFamily) blockingPop(name string, e end) executor.Command {
	cmd := blocker(name, -3, keysBeforeTimeout, func(c *executor.Call) resp.Reply {
		timeout := timeoutArg(c, c.Args[len(c.Args)-1])
		key := firstExisting(c)
		if key < 0 {
			c.Block(c.Items, f.kind, timeout)
			return resp.NullArray{}
		}
		return append([]resp.Reply{c.Name(key)}, f.pop(c, key, e, 1)...)
	})
	cmd.WithKeys = func(args, names []string) []string { return slices.Concat(args[:1], names, args[len(args)-1:]) }
	return cmd
}

// LMPOP numkeys key [key ...] LEFT|RIGHT [COUNT count]
// ZMPOP numkeys key [key ...] MIN|MAX [COUNT count]
func (f popFamily) popMany(c *executor.Call) resp.Reply {
	e, count := f.parseMany(c.Args[1:])
	return f.popFromFirst(c, e, count)
}

// BLMPOP timeout numkeys key [key ...] LEFT|RIGHT [COUNT count]
// BZMPOP timeout numkeys key [key ...] MIN|MAX [COUNT count]
func (f popFamily) blockingPopMany(name string) executor.Command {
	keys := countedKeys(2)
	cmd := blocker(name, -5, keys, func(c *executor.Call) resp.Reply {
		e, count := f.parseMany(c.Args[2:])
		timeout := timeoutArg(c, c.Args[1])
		if firstExisting(c) < 0 {
			c.Block(c.Items, f.kind, timeout)
		}
		return f.popFromFirst(c, e, count)
	})
	cmd.WithKeys = func(args, names []string) []string {
		return slices.Concat(args[:2], []string{strconv.Itoa(len(names))}, names, args[3+len(keys(args)):])
	}
	return cmd
}

const replyNoKeys = resp.ErrorReply("ERR numkeys should be greater than 0")

func (f popFamily) parseMany(args words) (_ end, count int64) {
	keys := integerAtLeast(args.next(), 1, replyNoKeys)
	args = args[atMost(keys, len(args)):]
	e := f.parseEnd(args.next())

	count = 1
	if args.accept("COUNT") {
		count = integerAtLeast(args.next(), 1, "ERR count should be greater than 0")
	}
	args.expectEnd()
	return e, count
}

func (f popFamily) popFromFirst(c *executor.Call, e end, count int64) resp.Reply {
	key := firstExisting(c)
	if key < 0 {
		return resp.NullArray{}
	}

	popped := f.pop(c, key, e, count)
	if f.kind == collection.TypeSortedSet {
		popped = resp.NestPairs(popped)
	}
	return []resp.Reply{c.Name(key), popped}
}

// firstExisting returns the index of the first key that exists, or -1.
func firstExisting(c *executor.Call) int {
	return slices.IndexFunc(c.Items, func(it *executor.Item) bool { return it.Exists })
}

// PutBackCall returns the call that undoes a pop.
func PutBackCall(b *executor.PutBack) executor.Call {
	candidates := slices.Concat(listCommands(), setCommands(), sortedSetCommands())
	i := slices.IndexFunc(candidates, func(cmd executor.Command) bool { return cmd.Name == b.Args[0] })
	return b.Call(&candidates[i])
}
