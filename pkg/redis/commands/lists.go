package commands

import (
	"cmp"
	"math"
	"slices"

	"understudy.example/pkg/redis/collection"
	"understudy.example/pkg/redis/executor"
	"understudy.example/pkg/redis/keyevent"
	"understudy.example/pkg/redis/resp"
)

func listCommands() []executor.Command {
	return []executor.Command{
		writer("lpush", -3, firstKey, head.push),
		writer("rpush", -3, firstKey, tail.push),
		sending(keyevent.LPush, writer("lpushx", -3, firstKey, head.pushIfExists)),
		sending(keyevent.RPush, writer("rpushx", -3, firstKey, tail.pushIfExists)),
		writer("lpop", -2, firstKey, head.pop),
		writer("rpop", -2, firstKey, tail.pop),
		writer("lmpop", -4, countedKeys(1), listPops.popMany),
		writer("lmove", 5, firstTwoKeys, lmove),
		// RPOPLPUSH source destination
		writer("rpoplpush", 3, firstTwoKeys, func(c *executor.Call) resp.Reply { return move(c, tail, head) }),
		reader("llen", 2, firstKey, length(collection.TypeList)),
		reader("lindex", 3, firstKey, lindex),
		reader("lrange", 4, firstKey, lrange),
		reader("lpos", -3, firstKey, lpos),
		writer("lset", 4, firstKey, lset),
		writer("linsert", 5, firstKey, linsert),
		writer("lrem", 4, firstKey, lrem),
		writer("ltrim", 4, firstKey, ltrim),
		listPops.blockingPop("blpop", head),
		listPops.blockingPop("brpop", tail),
		listPops.blockingPopMany("blmpop"),
		blocker("blmove", 6, firstTwoKeys, blmove),
		// BRPOPLPUSH source destination timeout
		blocker("brpoplpush", 4, firstTwoKeys, func(c *executor.Call) resp.Reply { return moveOrBlock(c, tail, head) }),
	}
}

var listPops = popFamily{kind: collection.TypeList, headName: "LEFT", tailName: "RIGHT", pop: popElements}

// LLEN|HLEN|SCARD|ZCARD|XLEN key
func length(t collection.Type) func(*executor.Call) resp.Reply {
	return func(c *executor.Call) resp.Reply { return int64(c.Open(0, t).Len()) }
}

func (e end) add(c *executor.Call, l collection.List, elements ...string) {
	for _, element := range elements {
		c.CheckElement(element)
		if e == head {
			l.Insert(0, element)
		}
	}
	if e == tail {
		l.Append(elements)
	}
}

// take removes up to count elements, and returns them.
func (e end) take(c *executor.Call, l collection.List, count int64) []string {
	span := e.span(l.Collection, count)
	elements := c.HoldAll(l.Range(span))
	l.Remove(span)
	return elements
}

// LPUSH|RPUSH key element [element ...]
func (e end) push(c *executor.Call) resp.Reply {
	l := c.OpenList(0)
	e.add(c, l, c.Args[2:]...)
	return int64(l.Len())
}

// LPUSHX|RPUSHX key element [element ...]
func (e end) pushIfExists(c *executor.Call) resp.Reply {
	if !c.Items[0].Exists {
		return int64(0)
	}
	return e.push(c)
}

// LPOP|RPOP key [count]
func (e end) pop(c *executor.Call) resp.Reply {
	checkArity(c, len(c.Args) <= 3)

	count, hasCount := optionalCount(c.Args)
	switch {
	case !c.Items[0].Exists && hasCount:
		return resp.NullArray{}
	case !c.Items[0].Exists:
		return nil
	case hasCount:
		return popElements(c, 0, e, count)
	}
	return popElements(c, 0, e, 1)[0]
}

func popElements(c *executor.Call, key int, e end, count int64) []resp.Reply {
	elements := e.take(c, c.OpenList(key), count)
	c.Notify(key, e.choose(keyevent.LPop, keyevent.RPop))
	c.NotePop(key, e.choose(keyevent.LPush, keyevent.RPush).String(), func() []string {
		reversed := slices.Clone(elements)
		slices.Reverse(reversed)
		return reversed
	})
	return resp.StringReplies(elements)
}

// LMOVE source destination LEFT|RIGHT LEFT|RIGHT
func lmove(c *executor.Call) resp.Reply {
	from, to := listPops.parseEnd(c.Args[3]), listPops.parseEnd(c.Args[4])
	return move(c, from, to)
}

// BLMOVE source destination LEFT|RIGHT LEFT|RIGHT timeout
func blmove(c *executor.Call) resp.Reply {
	from, to := listPops.parseEnd(c.Args[3]), listPops.parseEnd(c.Args[4])
	return moveOrBlock(c, from, to)
}

func move(c *executor.Call, from, to end) resp.Reply {
	if !c.Items[0].Exists {
		return nil
	}

	source, destination := c.OpenList(0), c.OpenList(1)
	element := from.take(c, source, 1)[0]
	to.add(c, destination, element)
	c.MarkPop()
	c.Notify(1, to.choose(keyevent.LPush, keyevent.RPush))
	c.Notify(0, from.choose(keyevent.LPop, keyevent.RPop))
	return element
}

func moveOrBlock(c *executor.Call, from, to end) resp.Reply {
	timeout := timeoutArg(c, c.Args[len(c.Args)-1])
	if !c.Items[0].Exists {
		c.Block(c.Items[:1], collection.TypeList, timeout)
	}
	return move(c, from, to)
}

// indexArg parses an index, which counts from the end if it is negative.
func indexArg(text string, l collection.List) (index int, isInRange bool) {
	n := integerArg(text)
	if n < 0 {
		n += int64(l.Len())
	}
	return int(n), 0 <= n && n < int64(l.Len())
}

// LINDEX key index
func lindex(c *executor.Call) resp.Reply {
	l := c.OpenList(0)
	if l.Len() == 0 {
		return nil
	}

	index, isInRange := indexArg(c.Args[2], l)
	if !isInRange {
		return nil
	}
	return c.Hold(l.At(index))
}

// LSET key index element
func lset(c *executor.Call) resp.Reply {
	l := c.OpenList(0)
	executor.Check(l.Len() > 0, replyNoSuchKey)
	index, isInRange := indexArg(c.Args[2], l)
	executor.Check(isInRange, "ERR index out of range")
	c.CheckElement(c.Args[3])

	l.Set(index, c.Args[3])
	return resp.ReplyOK
}

// LRANGE key start stop
func lrange(c *executor.Call) resp.Reply {
	first, last := integerArg(c.Args[2]), integerArg(c.Args[3])
	l := c.OpenList(0)
	return resp.StringReplies(c.HoldAll(l.Range(spanOf(first, last, l.Len()))))
}

// LTRIM key start stop
func ltrim(c *executor.Call) resp.Reply {
	first, last := integerArg(c.Args[2]), integerArg(c.Args[3])
	l := c.OpenList(0)

	kept := spanOf(first, last, l.Len())
	l.Remove(collection.Span{From: kept.To, To: l.Len()})
	l.Remove(collection.Span{To: kept.From})
	return resp.ReplyOK
}

// findElement returns the indexes of up to limit occurrences in s, after skipping some. A limit of 0 means all.
func findElement(c *executor.Call, l collection.List, s collection.Span, wanted string, skip, limit int64) (indexes []int) {
	index, step := s.From-1, 1
	if s.Reverse {
		index, step = s.To, -1
	}

	for isMatch := range l.Matches(s, wanted) {
		index += step
		switch {
		case !isMatch:
		case skip > 0:
			skip--
		default:
			c.Reserve(resp.ElementBytes)
			indexes = append(indexes, index)
			if int64(len(indexes)) == limit {
				return indexes
			}
		}
	}
	return indexes
}

// splitSign returns the end that the sign of n selects, and its magnitude.
func splitSign(n int64) (end, int64) {
	if n < 0 {
		return tail, -n
	}
	return head, n
}

// LINSERT key BEFORE|AFTER pivot element
func linsert(c *executor.Call) resp.Reply {
	where := words(c.Args[2:])
	isAfter := where.accept("AFTER")
	executor.Check(isAfter || where.accept("BEFORE"), resp.ReplySyntaxError)
	c.CheckElement(c.Args[4])

	l := c.OpenList(0)
	if l.Len() == 0 {
		return int64(0)
	}
	pivots := findElement(c, l, l.Whole(), c.Args[3], 0, 1)
	if len(pivots) == 0 {
		return int64(-1)
	}

	index := pivots[0]
	if isAfter {
		index++
	}
	l.Insert(index, c.Args[4])
	return int64(l.Len())
}

// LREM key count element
func lrem(c *executor.Call) resp.Reply {
	from, limit := splitSign(negatableArg(c.Args[2]))
	l := c.OpenList(0)

	indexes := findElement(c, l, from.span(l.Collection, math.MaxInt64), c.Args[3], 0, limit)
	slices.Sort(indexes)
	for _, index := range slices.Backward(indexes) {
		l.Remove(collection.Span{From: index, To: index + 1})
	}
	return int64(len(indexes))
}

// LPOS key element [RANK rank] [COUNT count] [MAXLEN length]
func lpos(c *executor.Call) resp.Reply {
	const replyZeroRank = "ERR RANK can't be zero: use 1 to start from the first match, 2 from the second ... " +
		"or use negative to start from the end of the list"

	from, hasCount := head, false
	var rank, count, maxLength int64 = 1, 1, 0
	for options := words(c.Args[3:]); len(options) > 0; {
		switch {
		case options.accept("RANK"):
			from, rank = splitSign(negatableArg(options.next()))
			executor.Check(rank != 0, replyZeroRank)
		case options.accept("COUNT"):
			count, hasCount = integerAtLeast(options.next(), 0, "ERR COUNT can't be negative"), true
		default:
			options.expect("MAXLEN")
			maxLength = integerAtLeast(options.next(), 0, "ERR MAXLEN can't be negative")
		}
	}

	l := c.OpenList(0)
	searched := from.span(l.Collection, cmp.Or(maxLength, math.MaxInt64))
	var found []resp.Reply
	for _, index := range findElement(c, l, searched, c.Args[2], rank-1, count) {
		found = append(found, int64(index))
	}

	if hasCount {
		return found
	}
	return firstOrNil(found)
}
