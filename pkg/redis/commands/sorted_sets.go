package commands

import (
	"cmp"
	"math"
	"slices"
	"strings"

	"understudy.example/pkg/redis/collection"
	"understudy.example/pkg/redis/executor"
	"understudy.example/pkg/redis/keyevent"
	"understudy.example/pkg/redis/resp"
)

func sortedSetCommands() []executor.Command {
	return []executor.Command{
		writer("zadd", -4, firstKey, func(c *executor.Call) resp.Reply { return zadd(c, addOptions{}) }),
		writer("zincrby", 4, firstKey, func(c *executor.Call) resp.Reply { return zadd(c, addOptions{increments: true}) }),
		writer("zrem", -3, firstKey, zrem),
		reader("zcard", 2, firstKey, length(collection.TypeSortedSet)),
		reader("zscore", 3, firstKey, func(c *executor.Call) resp.Reply { return scores(c)[0] }),
		reader("zmscore", -3, firstKey, func(c *executor.Call) resp.Reply { return scores(c) }),
		reader("zrank", -3, firstKey, head.rank),
		reader("zrevrank", -3, firstKey, tail.rank),
		reader("zrandmember", -2, firstKey, zrandmember),
		reader("zscan", -3, firstKey, zscan),

		reader("zcount", 4, firstKey, byScore.count),
		reader("zlexcount", 4, firstKey, byName.count),
		reader("zrange", -4, firstKey, rangeQuery{isGeneric: true}.run),
		reader("zrevrange", -4, firstKey, rangeQuery{reverse: true}.run),
		reader("zrangebyscore", -4, firstKey, rangeQuery{kind: byScore}.run),
		reader("zrevrangebyscore", -4, firstKey, rangeQuery{kind: byScore, reverse: true}.run),
		reader("zrangebylex", -4, firstKey, rangeQuery{kind: byName}.run),
		reader("zrevrangebylex", -4, firstKey, rangeQuery{kind: byName, reverse: true}.run),
		writer("zrangestore", -5, firstTwoKeys, rangeQuery{isGeneric: true, stores: true}.run),
		writer("zremrangebyrank", 4, firstKey, byRank.remove),
		writer("zremrangebyscore", 4, firstKey, byScore.remove),
		writer("zremrangebylex", 4, firstKey, byName.remove),

		reader("zunion", -3, countedKeys(1), union.ofSortedSets),
		reader("zinter", -3, countedKeys(1), intersection.ofSortedSets),
		reader("zdiff", -3, countedKeys(1), difference.ofSortedSets),
		writer("zunionstore", -4, destinationAndCountedKeys, union.storeSortedSet),
		writer("zinterstore", -4, destinationAndCountedKeys, intersection.storeSortedSet),
		writer("zdiffstore", -4, destinationAndCountedKeys, difference.storeSortedSet),
		reader("zintercard", -3, countedKeys(1), zintercard),

		writer("zpopmin", -2, firstKey, head.popByScore),
		writer("zpopmax", -2, firstKey, tail.popByScore),
		writer("zmpop", -4, countedKeys(1), sortedSetPops.popMany),
		sortedSetPops.blockingPop("bzpopmin", head),
		sortedSetPops.blockingPop("bzpopmax", tail),
		sortedSetPops.blockingPopMany("bzmpop"),
	}
}

var sortedSetPops = popFamily{kind: collection.TypeSortedSet, headName: "MIN", tailName: "MAX", pop: popMembers}

func scoreArg(c *executor.Call, text string, rejection resp.ErrorReply) float64 {
	score, isInRange, ok := parseDouble(c, text)
	executor.Check(ok && isInRange, rejection)
	return score
}

func holdMembers(c *executor.Call, z collection.SortedSet, s collection.Span) []collection.Member {
	members := make([]collection.Member, 0, c.Capacity(min(s.Len(), z.Len())))
	for m := range z.Range(s) {
		members = append(members, collection.Member{Name: c.Hold(m.Name), Score: m.Score})
	}
	return members
}

func sortMembers(members []collection.Member) {
	slices.SortFunc(members, func(a, b collection.Member) int {
		return cmp.Or(cmp.Compare(a.Score, b.Score), strings.Compare(a.Name, b.Name))
	})
}

func memberReplies(members []collection.Member, withScores bool) []resp.Reply {
	replies := make([]resp.Reply, 0, len(members)*int(1+resp.BoolReply(withScores)))
	for _, m := range members {
		replies = append(replies, m.Name)
		if withScores {
			replies = append(replies, resp.Double(m.Score))
		}
	}
	return replies
}

func membersReply(members []collection.Member, withScores bool) resp.Reply {
	if withScores {
		return resp.PairsReply(memberReplies(members, true))
	}
	return memberReplies(members, false)
}

var errMemberCollision = resp.Failuref(resp.CodeLimit,
	"a large member cannot share its score with a member that consists of its first KiB and its SHA-256")

// setMember adds a member of any size, or changes its score.
func setMember(c *executor.Call, z collection.SortedSet, m collection.Member) {
	c.CheckElement(m.Name)
	if ok := z.Set(m); !ok {
		executor.Raise(errMemberCollision)
	}
}

// storeMembers replaces the first key. The members must have distinct names, but may be in any order.
func storeMembers(c *executor.Call, members []collection.Member) resp.Reply {
	z := collection.SortedSet{Collection: c.Recreate(0, collection.TypeSortedSet)}
	for _, member := range members {
		c.CheckElement(member.Name)
	}
	if ok := z.Fill(members); !ok {
		executor.Raise(errMemberCollision)
	}
	return int64(z.Len())
}

// addOptions holds the options of ZADD.
type addOptions struct {
	ifAbsent, ifExists bool // NX and XX
	ifGreater, ifLess  bool // GT and LT
	countsChanges      bool // CH
	increments         bool // INCR
}

// parse parses the arguments after the key.
func (o *addOptions) parse(c *executor.Call, args words) (members []collection.Member) {
	args.flags(
		flag{"NX", &o.ifAbsent}, flag{"XX", &o.ifExists},
		flag{"GT", &o.ifGreater}, flag{"LT", &o.ifLess},
		flag{"CH", &o.countsChanges}, flag{"INCR", &o.increments},
	)

	executor.Check(len(args) > 0 && len(args)%2 == 0, resp.ReplySyntaxError)
	executor.Check(!o.ifAbsent || !o.ifExists, "ERR XX and NX options at the same time are not compatible")
	executor.Check(resp.BoolReply(o.ifAbsent)+resp.BoolReply(o.ifGreater)+resp.BoolReply(o.ifLess) <= 1,
		"ERR GT, LT, and/or NX options at the same time are not compatible")
	executor.Check(!o.increments || len(args) == 2, "ERR INCR option supports a single increment-element pair")

	for pair := range slices.Chunk(args, 2) {
		members = append(members, collection.Member{Name: pair[1], Score: scoreArg(c, pair[0], replyNotFloat)})
	}
	return members
}

// add stores the members that the options allow in the first key, and returns the reply to ZADD.
func (o *addOptions) add(c *executor.Call, members []collection.Member) resp.Reply {
	z := c.OpenSortedSet(0)
	if o.increments {
		c.Notify(0, keyevent.ZIncr)
	} else {
		c.Notify(0, keyevent.ZAdd)
	}

	var count int64
	var lastScore resp.Reply
	for _, m := range z.EachChange(members) {
		old, found := z.Score(m.Name)
		if (found && o.ifAbsent) || (!found && o.ifExists) {
			continue
		}

		if found && o.increments {
			m.Score += old
			executor.Check(!math.IsNaN(m.Score), "ERR resulting score is not a number (NaN)")
		}
		if found && ((o.ifGreater && m.Score <= old) || (o.ifLess && m.Score >= old)) {
			continue
		}

		lastScore = resp.Double(m.Score)
		if !found || m.Score != old {
			setMember(c, z, m)
			count += resp.BoolReply(!found || o.countsChanges)
		}
	}

	if o.increments {
		return lastScore
	}
	return count
}

// ZADD key [NX|XX] [GT|LT] [CH] [INCR] score member [score member ...]
// ZINCRBY key increment member
func zadd(c *executor.Call, o addOptions) resp.Reply {
	members := o.parse(c, c.Args[2:])
	return o.add(c, members)
}

// ZREM key member [member ...]
func zrem(c *executor.Call) resp.Reply {
	members := make([]collection.Member, len(c.Args)-2)
	for i, name := range c.Args[2:] {
		members[i].Name = name
	}

	z := c.OpenSortedSet(0)
	var deleted int64
	for _, m := range z.EachChange(members) {
		deleted += resp.BoolReply(z.Delete(m.Name))
	}

	// Schedulers such as Sidekiq's take a job like this, and enqueue it only if they were the one to remove it.
	if deleted > 0 {
		c.MarkPop()
	}
	return deleted
}

// ZSCORE key member
// ZMSCORE key member [member ...]
func scores(c *executor.Call) []resp.Reply {
	z := c.OpenSortedSet(0)
	replies := make([]resp.Reply, len(c.Args)-2)
	for i, name := range z.Each(c.Args[2:]) {
		if score, found := z.Score(name); found {
			replies[i] = resp.Double(score)
		}
	}
	return replies
}

// ZRANK|ZREVRANK key member [WITHSCORE]
func (e end) rank(c *executor.Call) resp.Reply {
	checkArity(c, len(c.Args) <= 4)
	options := words(c.Args[3:])
	withScore := options.accept("WITHSCORE")
	options.expectEnd()

	z := c.OpenSortedSet(0)
	score, found := z.Score(c.Args[2])
	switch {
	case !found && withScore:
		return resp.NullArray{}
	case !found:
		return nil
	}

	rank := int64(z.Rank(collection.Member{Name: c.Args[2], Score: score}))
	if e == tail {
		rank = int64(z.Len()) - 1 - rank
	}
	if withScore {
		return []resp.Reply{rank, resp.Double(score)}
	}
	return rank
}

// ZRANDMEMBER key [count [WITHSCORES]]
func zrandmember(c *executor.Call) resp.Reply {
	s := parseSample(c.Args, "WITHSCORES")
	z := c.OpenSortedSet(0)

	var members []collection.Member
	for _, rank := range z.EachRank(randomRanks(c, s.count, z.Len())) {
		members = append(members, holdMembers(c, z, collection.Span{From: rank, To: rank + 1})...)
	}
	return s.reply(memberReplies(members, s.hasPairs))
}

// ZSCAN key cursor [MATCH pattern] [COUNT count]
func zscan(c *executor.Call) resp.Reply {
	s := parseElementScan(c, collection.TypeSortedSet)
	members, next := collection.SortedSet{Collection: s.collection}.Scan(s.cursor, s.count)
	sortMembers(members)

	var matches []resp.Reply
	for _, m := range members {
		if s.matches(m.Name) {
			matches = append(matches, c.Hold(m.Name), resp.FormatDouble(m.Score))
		}
	}
	return scanReply(next, matches)
}

// ZPOPMIN|ZPOPMAX key [count]
func (e end) popByScore(c *executor.Call) resp.Reply {
	count, hasCount := optionalCount(c.Args)
	switch {
	case !c.Items[0].Exists:
		return []resp.Reply{}
	case hasCount:
		return resp.PairsReply(popMembers(c, 0, e, count))
	}
	return popMembers(c, 0, e, 1)
}

func popMembers(c *executor.Call, key int, e end, count int64) []resp.Reply {
	z := c.OpenSortedSet(key)
	span := e.span(z.Collection, count)
	members := holdMembers(c, z, span)
	if len(members) == 0 { // There is nothing to put back, and ZADD would reject that.
		return memberReplies(nil, true)
	}
	z.Remove(span)

	c.Notify(key, e.choose(keyevent.ZPopMin, keyevent.ZPopMax))
	c.NotePop(key, "zadd", func() []string {
		args := []string{"NX"}
		for _, m := range members {
			args = append(args, resp.FormatDouble(m.Score), m.Name)
		}
		return args
	})
	return memberReplies(members, true)
}

// rangeKind determines what the bounds of a range mean.
type rangeKind int

const (
	byRank rangeKind = iota
	byScore
	byName
)

// resolve parses two bounds, and returns the sorted set of a key and the ranks between them.
func (k rangeKind) resolve(c *executor.Call, key int, low, high string) (collection.SortedSet, collection.Span) {
	if k == byRank {
		first, last := integerArg(low), integerArg(high)
		z := c.OpenSortedSet(key)
		return z, spanOf(first, last, z.Len())
	}

	parse := parseScoreBound
	if k == byName {
		parse = parseNameBound
	}
	from, to := parse(c, low, head), parse(c, high, tail)
	z := c.OpenSortedSet(key)
	return z, collection.Span{From: from(z), To: to(z)}
}

// bound returns the number of members before a range's bound.
type bound func(collection.SortedSet) int

func parseScoreBound(c *executor.Call, text string, e end) bound {
	text, isExclusive := strings.CutPrefix(text, "(")
	score, _, ok := parseDouble(c, strings.TrimLeft(cmp.Or(resp.BeforeZero(text), "0"), " \t\n\v\f\r"))
	executor.Check(ok, "ERR min or max is not a float")

	return func(z collection.SortedSet) int { return z.CountBelow(score, isExclusive == (e == head)) }
}

func parseNameBound(_ *executor.Call, text string, e end) bound {
	switch text {
	case "-":
		return func(collection.SortedSet) int { return 0 }
	case "+":
		return collection.SortedSet.Len
	}

	isExclusive := strings.HasPrefix(text, "(")
	executor.Check(isExclusive || strings.HasPrefix(text, "["), "ERR min or max not valid string range item")

	return func(z collection.SortedSet) int { return z.CountBeforeName(text[1:], isExclusive == (e == head)) }
}

// ZCOUNT|ZLEXCOUNT key min max
func (k rangeKind) count(c *executor.Call) resp.Reply {
	_, span := k.resolve(c, 0, c.Args[2], c.Args[3])
	return int64(span.Len())
}

// ZREMRANGEBYRANK key start stop
// ZREMRANGEBYSCORE|ZREMRANGEBYLEX key min max
func (k rangeKind) remove(c *executor.Call) resp.Reply {
	z, span := k.resolve(c, 0, c.Args[2], c.Args[3])
	z.Remove(span)
	return int64(span.Len())
}

// rangeQuery is ZRANGE or one of its variants.
type rangeQuery struct {
	isGeneric bool // options choose the kind and the direction
	stores    bool

	kind          rangeKind
	reverse       bool
	withScores    bool
	offset, count int64 // a negative count means all
}

func (q *rangeQuery) parseOptions(options words) {
	q.count = -1
	for len(options) > 0 {
		switch choosesKind := q.isGeneric && q.kind == byRank; {
		case !q.stores && options.accept("WITHSCORES"):
			q.withScores = true
		case len(options) >= 3 && options.accept("LIMIT"):
			q.offset, q.count = integerArg(options.next()), integerArg(options.next())
		case q.isGeneric && !q.reverse && options.accept("REV"):
			q.reverse = true
		case choosesKind && options.accept("BYSCORE"):
			q.kind = byScore
		case choosesKind && options.accept("BYLEX"):
			q.kind = byName
		default:
			executor.Raise(resp.ReplySyntaxError)
		}
	}

	executor.Check(q.kind != byRank || q.count == -1,
		"ERR syntax error, LIMIT is only supported in combination with either BYSCORE or BYLEX")
	executor.Check(q.kind != byName || !q.withScores, "ERR syntax error, WITHSCORES not supported in combination with BYLEX")
}

// ZRANGE key start stop [BYSCORE|BYLEX] [REV] [LIMIT offset count] [WITHSCORES]
// ZRANGESTORE destination source start stop [BYSCORE|BYLEX] [REV] [LIMIT offset count]
// ZREVRANGE key start stop [WITHSCORES]
// ZRANGEBYSCORE key min max [WITHSCORES] [LIMIT offset count]
// ZREVRANGEBYSCORE key max min [WITHSCORES] [LIMIT offset count]
// ZRANGEBYLEX key min max [LIMIT offset count]
// ZREVRANGEBYLEX key max min [LIMIT offset count]
func (q rangeQuery) run(c *executor.Call) resp.Reply {
	key := len(c.Items) - 1
	q.parseOptions(c.Args[key+4:])

	low, high := c.Args[key+2], c.Args[key+3]
	if q.reverse && q.kind != byRank {
		low, high = high, low
	}
	z, span := q.kind.resolve(c, key, low, high)
	span.Reverse = q.reverse

	switch {
	case q.kind == byRank && q.reverse:
		span.From, span.To = z.Len()-span.To, z.Len()-span.From
	case q.kind == byRank:
	case q.offset < 0:
		span = collection.Span{}
	case q.count < 0:
		span = limitSpan(span, q.offset, math.MaxInt64)
	default:
		span = limitSpan(span, q.offset, q.count)
	}

	members := holdMembers(c, z, span)
	if q.stores {
		return storeMembers(c, members)
	}
	return membersReply(members, q.withScores)
}
