package redis

import (
	"slices"
	"strings"

	"understudy.example/client/proxy/redis/collection"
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

// optionalCount parses the count that may follow the key of a pop.
func optionalCount(args []string) (count int64, isGiven bool) {
	check(len(args) <= 3, replySyntaxError)
	if len(args) == 2 {
		return 1, false
	}
	return integerAtLeast(args[2], 0, replyNotPositive), true
}

func firstOrNil(replies []reply) reply {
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
	pop func(c *call, key int, e end, count int64) []reply
}

func (f popFamily) parseEnd(word string) end {
	if strings.EqualFold(word, f.headName) {
		return head
	}
	check(strings.EqualFold(word, f.tailName), replySyntaxError)
	return tail
}

// firstExisting returns the index of the first key that exists, or -1.
func (c *call) firstExisting() int {
	return slices.IndexFunc(c.items, func(it *item) bool { return it.exists })
}

// popOneOrBlock returns a command such as BLPOP.
func (f popFamily) popOneOrBlock(e end) func(*call) reply {
	return func(c *call) reply {
		timeout := timeoutArg(c.args[len(c.args)-1])
		key := c.firstExisting()
		if key < 0 {
			c.block(c.items, f.kind, timeout)
			return nullArray{}
		}
		return append([]reply{c.name(key)}, f.pop(c, key, e, 1)...)
	}
}

// popMany implements LMPOP and ZMPOP.
func (f popFamily) popMany(c *call) reply {
	e, count := f.parseMany(c.args[1:])
	return f.popFromFirst(c, e, count)
}

func (f popFamily) popManyOrBlock(c *call) reply {
	e, count := f.parseMany(c.args[2:])
	timeout := timeoutArg(c.args[1])
	if c.firstExisting() < 0 {
		c.block(c.items, f.kind, timeout)
	}
	return f.popFromFirst(c, e, count)
}

const replyNoKeys = errorReply("ERR numkeys should be greater than 0")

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

func (f popFamily) popFromFirst(c *call, e end, count int64) reply {
	key := c.firstExisting()
	if key < 0 {
		return nullArray{}
	}

	popped := f.pop(c, key, e, count)
	if f.kind == collection.TypeSortedSet {
		popped = nestPairs(popped)
	}
	return []reply{c.name(key), popped}
}
