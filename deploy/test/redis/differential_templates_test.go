package redis

import (
	"fmt"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"
)

// In a template, [x] is optional, {x} occurs one or more times, and x|y is a choice. Words in lower case are placeholders;
// see [generator.argument]. The first template of each family adds elements.
var templateFamilies = []string{
	`LPUSH|RPUSH list {element}
	LPUSHX|RPUSHX list {element}
	LPOP|RPOP list [count]
	LMPOP one list side [COUNT count]
	LMPOP two list list side [COUNT count] [COUNT 1]
	LMOVE list list side side
	RPOPLPUSH list list
	LLEN list
	LINDEX list index
	LRANGE|LRANGE|LTRIM list index index
	LPOS list element [RANK index|-1|2] [COUNT count] [MAXLEN count]
	LSET list small|small|invalid element
	LINSERT list BEFORE|AFTER|side element element
	LREM list index element
	BLPOP|BRPOP list [list] timeout
	BLMPOP timeout two list list side [COUNT count]
	BLMOVE list list side side timeout
	BRPOPLPUSH list list timeout`,

	`HSET|HMSET hash {element element|integer}
	HSETNX hash element element|float
	HDEL|HMGET hash {element}
	HINCRBY hash element integer
	HINCRBYFLOAT hash element float
	HGET|HEXISTS|HSTRLEN hash element
	HLEN|HGETALL|HKEYS|HVALS hash
	HRANDFIELD hash [draws] [WITHVALUES]
	HSCAN hash cursor [MATCH pattern] [COUNT count]`,

	`SADD set {element}
	SREM|SMISMEMBER set {element}
	SMOVE set set element
	SPOP set 0|0|-1|1000|invalid
	SCARD|SMEMBERS set
	SISMEMBER set element
	SRANDMEMBER set [draws]
	SSCAN set cursor [MATCH pattern] [COUNT count]
	SUNION|SINTER|SDIFF set [set] [set]
	SUNIONSTORE|SINTERSTORE|SDIFFSTORE set set [set] [set]
	SINTERCARD two set set [LIMIT count]`,

	`ZADD zset {score element}
	ZADD zset [NX|XX] [GT|LT|XX] [CH|LT] [INCR] score element [score element]
	ZINCRBY zset score element
	ZREM|ZMSCORE zset {element}
	ZCARD zset
	ZSCORE zset element
	ZRANK|ZREVRANK zset element [WITHSCORE]
	ZRANDMEMBER zset [draws] [WITHSCORES]
	ZSCAN zset cursor [MATCH pattern] [COUNT count]
	ZCOUNT|ZREMRANGEBYSCORE zset bound bound
	ZREMRANGEBYRANK zset index index
	ZRANGE|ZREVRANGE zset index index [REV] [WITHSCORES]
	ZRANGE zset bound bound BYSCORE|BYSCORE|REV [REV] [LIMIT count count] [WITHSCORES]
	ZRANGEBYSCORE|ZREVRANGEBYSCORE zset bound bound [WITHSCORES] [LIMIT count count]
	ZRANGESTORE zset zset index index [REV|WITHSCORES]
	ZRANGESTORE zset zset bound bound BYSCORE [REV] [LIMIT count count]
	ZUNION|ZINTER two zset zset|set [WEIGHTS weight weight] [AGGREGATE SUM|MIN|MAX|side] [WITHSCORES]
	ZUNIONSTORE|ZINTERSTORE zset two zset|set zset [AGGREGATE SUM|MIN|MAX] [WEIGHTS weight weight]
	ZUNION|ZINTER|ZDIFF 3 zset|set zset zset|set [WITHSCORES|WITHSCORES|WEIGHTS]
	ZDIFFSTORE zset two zset zset|set [WITHSCORES]
	ZINTERCARD two zset zset|set [LIMIT count]
	ZPOPMIN|ZPOPMAX zset [count]
	ZMPOP two zset zset extreme [COUNT count]
	BZPOPMIN|BZPOPMAX zset [zset] timeout
	BZMPOP timeout two zset zset extreme [COUNT count]`,

	// Ranges of names are defined only if all scores are equal, so they have a key of their own.
	`ZADD NAMES {0 element}
	ZLEXCOUNT|ZREMRANGEBYLEX NAMES name name
	ZRANGEBYLEX|ZREVRANGEBYLEX NAMES name name [LIMIT count count]
	ZRANGE NAMES name name BYLEX [REV|REV|WITHSCORES|BYSCORE] [LIMIT count count]
	ZRANGESTORE zset NAMES name name BYLEX [REV] [LIMIT count count]`,

	`XADD stream next element element [element element]
	XADD stream [NOMKSTREAM] [MAXLEN =|~ count] [LIMIT count] next|next|id element element
	XADD stream MINID id [MAXLEN count] next element element
	XDEL stream id [id] [id]
	XTRIM stream MAXLEN [=|~] count [LIMIT count]
	XTRIM stream MINID [=] id
	XLEN stream
	XRANGE|XREVRANGE stream position position [COUNT count]
	XREAD [COUNT count] [BLOCK 1|1|-1|invalid] STREAMS stream id|id|$
	XREAD [COUNT count] STREAMS stream stream id id|$`,

	groupTemplates,
	geospatialTemplates,

	// SORT has keys of its own, because Redis leaves the order of equal texts to qsort, and compares them only up to a NUL.
	// Its SORT also converts a sorted set, which changes the order of ZSCAN.
	`RPUSH ROWS {row}
	SADD ROWSET {row}
	ZADD ROWRANKS {small row}
	MSET {W:1|W:2|W:3|W:10|W:-4 small|small|small|row}
	HSET H:1|H:2|H:3|H:10|W:2.5 F|G small|small|row
	SORT|SORT_RO rows [LIMIT index count] [ASC|DESC] [ALPHA] [GET getter] [GET getter] [STORE list]
	SORT rows [LIMIT 1 20] STORE|STORE|GET|LIMIT|BOGUS ROWS
	SORT|SORT_RO rows BY W:*|H:*->F|W:*->F [DESC] [GET getter] [LIMIT count count] [STORE list]
	SORT|SORT_RO ROWS|ROWRANKS BY NOSORT [BY W:*] [DESC] [LIMIT count count] [GET getter]
	SORT list0|list1|set0|set1|hash0 ALPHA [BY NOSORT] [DESC] [LIMIT count count] STORE list
	DEL ROWS|ROWSET|ROWRANKS`,

	`COPY list|hash|set|zset|stream list|hash|set|zset|stream DB 0|7|7|invalid [REPLACE]
	COPY list list REPLACE
	COPY hash hash REPLACE
	COPY set set REPLACE
	COPY zset zset REPLACE
	COPY queue queue REPLACE
	MOVE list|hash|set|zset|stream|queue 0|7|16
	RANDOMKEY`,

	`BITFIELD bits [OVERFLOW WRAP|SAT|FAIL] INCRBY encoding offset integer [GET encoding offset]
	BITFIELD bits {OVERFLOW WRAP|SAT|FAIL SET|INCRBY encoding offset bitvalue}
	BITFIELD|BITFIELD_RO bits [GET encoding offset] [OVERFLOW SAT|side] [SET encoding offset bitvalue]
	SETBIT bits offset 0|1|1|1|small|invalid
	GETBIT bits offset
	BITCOUNT bits [index index]
	BITCOUNT bits index index BYTE|BIT|bit|side
	BITPOS bits 0|1|0|1|small|invalid [index] [index]
	BITPOS bits 0|1 index index BYTE|BIT|bit|side
	BITOP AND|OR|xor|side bits bits [bits] [bits]
	BITOP NOT bits bits [bits]
	GET bits`,

	// Only Redis's PFCOUNT caches its result in the value, which GET and WATCH would notice, so these have their own keys.
	`PFADD HLL0|HLL1 {element|integer}
	PFADD HLL0|HLL1|HLL2 [element]
	PFCOUNT HLL0|HLL1|HLL2|bits [HLL0|HLL1|list]
	PFMERGE HLL0|HLL2 [HLL0|HLL1] [HLL2|bits|list]`,

	`PUBLISH|SPUBLISH channel element
	PUBSUB NUMPAT
	PUBSUB NUMSUB|SHARDNUMSUB [channel] [channel]
	PUBSUB CHANNELS|SHARDCHANNELS [pattern]`,
}

// weightedTemplates repeats each template for each of its commands, and has enough additions for collections to grow.
var weightedTemplates = func() (weighted []string) {
	for _, family := range templateFamilies {
		templates := strings.Split(family, "\n")
		for _, template := range templates {
			for range strings.SplitSeq(strings.Fields(template)[0], "|") {
				weighted = append(weighted, template)
			}
		}
		weighted = append(weighted, slices.Repeat(templates[:1], len(templates)/2)...)
	}
	return weighted
}()

// collectionKeys usually have the type in their name.
var collectionKeys = strings.Fields("list0 list1 hash0 hash1 set0 set1 zset0 zset1 stream0 stream1 bits0 bits1")

var templatePart = regexp.MustCompile(`\[.*?\]|\{.*?\}|\S+`)

// expand returns the arguments for a template.
func (g *generator) expand(template string) (args []string) {
	for _, part := range templatePart.FindAllString(template, -1) {
		count := 0
		switch part[0] {
		case '[':
			count = g.IntN(2)
		case '{':
			count = 1 + g.IntN(pick(g, 2, 6, 25))
		default:
			args = append(args, g.argument(pick(g, strings.Split(part, "|")...)))
		}

		for range count {
			args = append(args, g.expand(part[1:len(part)-1])...)
		}
	}
	return args
}

// usually returns common, or sometimes one of the unusual arguments.
func (g *generator) usually(common string, unusual ...string) string {
	if g.oneIn(15) {
		return pick(g, unusual...)
	}
	return common
}

// argument replaces a placeholder, and returns any other word as it is.
func (g *generator) argument(word string) string {
	switch word {
	case "list", "hash", "set", "zset", "stream", "bits":
		if g.oneIn(30) {
			return pick(g, g.key(), pick(g, collectionKeys...))
		}
		return word + g.word("0 0 1")
	case "element":
		return g.element()
	case "name":
		return g.usually(pick(g, "-", "+", "["+g.element(), "("+g.element()), "", "a", "[", "(", "+a", "--")
	case "rows":
		return g.usually(g.word("ROWS ROWSET ROWRANKS"), "MISSING", "HLL0")
	case "row": // Unlike Redis 7.2, later versions reject an empty weight.
		return g.usually(g.word("1 2 3 10 -4 2.5 1.0 01 1e1"), g.word("7 -inf +3 .5"), g.usually("0", "x", "1 ", "nan"))
	case "getter":
		return g.word("# # W:* H:*->F H:*->G H:* W:*-> W:*->F W:1 *")
	case "side":
		return g.usually(g.word("LEFT RIGHT left"), "MIN")
	case "extreme":
		return g.usually(g.word("MIN MAX max"), "LEFT")
	case "pattern":
		return g.usually(g.word("* a* *1 ? [a-b]*"), "?"+g.pattern()) // In Redis, ** does not match an empty name.
	case "channel":
		return g.usually(g.word("a ab b user:1"), "a*", "\x00\r\n")
	case "encoding":
		return g.usually(g.word("i1 u1 i5 u4 i8 u8 u16 i32 i63 u63 i64"), "u64", "i65", "i0", "I8", "U8", "i", "", "u08")
	case "next":
		g.streamTime += g.IntN(2)
		return fmt.Sprint(g.streamTime, pick(g, "-*", "-*", "-*", "-5", ""))
	case "id":
		return g.streamID()
	case "queue":
		return g.usually(g.word("QUEUE0 QUEUE0 QUEUE1"), "QUEUE1", "NAMES")
	case "group":
		return g.usually("g", "gg", "", "streams", "\xff")
	case "consumer":
		return g.usually(g.word("a a ab"), "", "noack", "\xff\xff", strings.Repeat("n", 300))
	case "job":
		return g.usually(fmt.Sprint(max(0, g.streamTime-g.IntN(8)), pick(g, "", "-0", "-1", "-5")), "0", "0", "+1", "1-")
	case "unused": // Only Redis remembers the highest deleted ID.
		g.streamTime++
		return strconv.Itoa(g.streamTime)
	case "idle":
		return g.usually(pick(g, "0", "0", strconv.Itoa(longIdleTime)), "-1", g.notInteger())
	case "position":
		return g.usually(pick(g, "-", "+", g.streamID(), "("+g.streamID()), "(", "(-", "(+", "$")
	}
	return g.numericArgument(word)
}

func (g *generator) numericArgument(word string) string {
	const lowest, highest = "-9223372036854775808", "9223372036854775807"

	switch word {
	case "invalid":
		return g.notInteger()
	case "integer":
		return g.usually(g.integer(), g.notInteger())
	case "small": // Redis overflows near the lowest integer, in the index of LSET and in the SET of BITFIELD.
		return strconv.Itoa(g.IntN(50) - 25)
	case "bitvalue":
		return g.usually(g.argument("small"), highest, "4294967296", "-4294967296", "128", "-129", g.notInteger())
	case "float":
		return g.float()
	case "one":
		return g.usually("1", "0", "2", g.notInteger())
	case "two":
		return g.usually("2", "0", "-1", "1", "100", highest, g.notInteger())
	case "count":
		return g.usually(g.word("0 1 1 2 3 5 12"), "-1", "-2", "100", lowest, highest, g.notInteger())
	case "draws":
		return g.usually(g.word("0 1 3 20 100 -1 -3 -100"), lowest, highest, g.notInteger())
	case "index":
		return g.usually(pick(g, "0", "-1", strconv.Itoa(g.IntN(50)-25)), lowest, highest, "-"+highest, g.notInteger())
	case "cursor":
		return g.usually("0", "x", "1.5", "18446744073709551616")
	case "timeout":
		return g.usually(g.word("0.001 1e-3 .0001"), "-1", "x", "nan", "1e30", "inf", "-inf", " 1")
	case "offset":
		return g.usually(g.word("0 0 3 8 61 #0 #1 #3"), "-1", "#", "#-1", "4294967296", "#4294967296", g.notInteger())
	case "score":
		return g.score()
	case "weight":
		return g.usually(g.word("1 2 0.5 -1 0"), "inf", "-inf", "nan", "x")
	case "bound":
		return pick(g, "", "", "(") + pick(g, g.score(), g.score(), g.word("-inf +inf"))
	}
	return g.geospatialArgument(word)
}

// element returns one of fewer than 128 texts, so that a scan takes one step. A few long ones fill several default pages.
func (g *generator) element() string {
	number := strconv.Itoa(g.IntN(pick(g, 4, 20)))
	long := strings.Repeat("long", 1200) + number
	return g.usually(pick(g, "", "a", "b")+number, long, long, pick(g, "", "a", "a\x00", "\xff", "\r\n", "-1", "01", "1.5"))
}

func (g *generator) score() string {
	return g.usually(fmt.Sprint(float64(g.IntN(40)-10)/4), "inf", "-inf", "1700000000123", "nan")
}

func (g *generator) streamID() string {
	const highest = "18446744073709551615"

	recent := fmt.Sprint(max(0, g.streamTime-g.IntN(15)), pick(g, "", "-0", "-1", "-5"))
	return g.usually(recent, "0", "0-0", "0-*", "", "x", "-", "-1", "1-", "1-2-3", "01-01", "+1", "1-"+highest, highest+"0",
		highest+"-"+highest)
}

// collectionCommand returns a command from a template, or one for strings or keys that may meet a collection.
func (g *generator) collectionCommand() request {
	switch key := pick(g, collectionKeys...); g.IntN(40) {
	case 0, 1:
		return g.dataCommand(key)
	case 2:
		return pick(g, command("TYPE", key), command("DEL", key), command("PEXPIRE", key, g.expiry("PX")),
			request{args: []string{"TTL", key}, clockUnit: time.Second})
	case 3:
		return command(g.word("RENAME RENAMENX"), key, key[:len(key)-1]+g.word("0 1"))
	}

	return g.fromTemplate(pick(g, weightedTemplates...))
}

func (g *generator) fromTemplate(template string) request {
	r := command(g.expand(template)...)

	// Without its count, SPOP would take different members. The others report a subcommand's wrong arity differently.
	// Without STORE, SORT need not order a set.
	if r.isAny("SPOP PUBSUB XGROUP XINFO SORT") {
		return r
	}
	return g.vary(r)
}

func (g *generator) scriptableCommand() request {
	for {
		if r := g.collectionCommand(); !hasBlockOption(r.args) {
			return r
		}
	}
}

// collectionScript returns a script that replies with the results of a few commands. Only some of its keys are declared.
func (g *generator) collectionScript() request {
	r := request{queued: repeat(1+g.IntN(4), g.scriptableCommand)}

	var calls, args []string
	for _, called := range r.queued {
		function := g.usually("pcall", "call")
		calls = append(calls, fmt.Sprintf("redis.%s(unpack(ARGV, %d, %d))", function, len(args)+1, len(args)+len(called.args)))
		args = append(args, called.args...)
	}

	text := "return {" + strings.Join(calls, ", ") + "}"
	r.args = slices.Concat([]string{g.usually("EVAL", "EVAL_RO"), text, "1", pick(g, collectionKeys...)}, args)

	// Redis rejects PFCOUNT in a read-only script, because its own may write.
	if slices.ContainsFunc(r.queued, func(called request) bool { return called.isAny("PFCOUNT") }) {
		r.args[0] = "EVAL"
	}
	return r
}

func (g *generator) collectionTransaction() []request {
	exec := command("EXEC")
	for range 1 + g.IntN(8) {
		next := pick(g, g.collectionCommand, g.collectionCommand, g.collectionCommand, g.collectionScript)
		exec.queued = append(exec.queued, next())
	}
	return slices.Concat([]request{command("MULTI")}, exec.queued, []request{exec})
}
