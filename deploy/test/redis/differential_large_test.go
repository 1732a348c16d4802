package redis

import (
	"strings"
	"testing"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/redis/collection"
)

// In these commands, "@" is a value that is often large, and "#" a small number. Names in lower case are long keys.
const largeCommands = `SET a @, SET b @ GET, SETNX b @, MSET a @ b @, APPEND a @, SETRANGE b 262143 @, GETDEL a, MGET a b hash,
	GETRANGE a 262000 263000, STRLEN b, RENAME a b, TYPE b, INCR a, SETBIT a 12000000 1, BITCOUNT a, LLEN a, GET list,
	BITPOS a 1 262144, SUBSTR b -9 -1,
	HSET hash # @ # @, HSETNX hash # @, HMGET hash # #, HSTRLEN hash #, HEXISTS hash #, HDEL hash #,
	LPUSH list @, RPUSH list @ X, LSET list # @, LINSERT list BEFORE X @, LREM list 1 @, LPOS list @, RPOPLPUSH list list,
	LTRIM list 1 4, RPOP list, LRANGE list 0 3, XADD stream MAXLEN 3 1-* F @, XRANGE stream - +,
	COPY a b REPLACE, COPY hash copy REPLACE, HMGET copy 0 1 2 3, COPY stream copy REPLACE, XRANGE copy - +,
	SORT list BY NOSORT DESC STORE copy, LRANGE copy 0 3`

func TestDifferential_AgreesOnLargeValues(t *testing.T) {
	requireReferenceRedis(t)

	onEachPath(t, func(t *testing.T, p path) {
		r := p.newRound(t, startServers(t, p))
		c := r.connect("first", "2")

		text := strings.Repeat("abcdefghijklm", 200_000)
		expand := func(template string) request {
			args := strings.Fields(template)
			for i, arg := range args {
				switch {
				case arg == "@": // The second size is around that from which an element overflows.
					size := pick(r.generator, 9, kv.MaxValue-515-r.IntN(15), kv.MaxValue, kv.MaxValue+1, 2<<20)
					args[i] = text[r.IntN(2):][:size]
				case arg == "#":
					args[i] = r.word("0 1 2 3")
				case arg != strings.ToUpper(arg):
					args[i] = strings.Repeat("k", kv.MaxKey-len(arg)) + arg
				}
			}
			return command(args...)
		}

		templates := strings.Split(largeCommands, ",")
		for range p.share(3) {
			for _, template := range templates {
				if r.oneIn(2) {
					r.send(c, command("MULTI"), expand(pick(r.generator, templates...)), expand(template), command("EXEC"))
				} else {
					r.send(c, expand(template))
				}
			}
			r.scan(c, []string{"SCAN"}, "TYPE", "string")
		}
	})
}

// In these commands, "@" is a member that is often large, and "#" a small number. All scores in lex are equal.
const largeMemberCommands = `ZADD a # @ # @ # @, ZADD b GT CH # @ # @, ZINCRBY a # @, ZMSCORE a @ @, ZRANK a @, ZREVRANK b @,
	ZRANGE a 0 -1 WITHSCORES, ZREVRANGEBYSCORE a 3 # LIMIT 0 2, ZCOUNT a # 3, ZUNION 2 a b, ZINTER 2 a b, ZDIFF 2 a b,
	ZINTERCARD 2 a b, ZUNIONSTORE lex 2 a b WEIGHTS 0 0, ZRANGEBYLEX lex [@ +, ZREVRANGEBYLEX lex (@ -, ZLEXCOUNT lex (b [@,
	ZREMRANGEBYLEX lex (@ [@, ZINTERSTORE c 2 a lex, ZPOPMAX c, ZDIFFSTORE c 2 a b, ZMPOP 2 c b MIN, ZRANGESTORE c a 0 #,
	ZPOPMIN c 2, ZREM a @ @, ZREMRANGEBYRANK a # #, ZREMRANGEBYSCORE b # #, COPY a b REPLACE, SORT b ALPHA`

func TestDifferential_AgreesOnLargeMembers(t *testing.T) {
	requireReferenceRedis(t)

	onEachPath(t, func(t *testing.T, p path) {
		r := p.newRound(t, startServers(t, p))
		c := r.connect("first", "2")

		// The members differ within their first KiB, because their order would otherwise not be that of Redis.
		var members []string
		text := strings.Repeat("abcdefghijklm", 200_000)
		for i, size := range []int{2 << 20, 9, collection.MaxElement + 1, collection.MaxElement, kv.MaxValue + 1, 2000} {
			members = append(members, text[i:][:size])
		}

		for range p.share(3) {
			for template := range strings.SplitSeq(largeMemberCommands, ",") {
				args := strings.Fields(template)
				for i, arg := range args {
					arg = strings.Replace(arg, "#", r.word("0 1 2 3"), 1)
					args[i] = strings.Replace(arg, "@", pick(r.generator, members...), 1)
				}
				r.send(c, command(args...))
			}
			r.scan(c, []string{"ZSCAN", "lex"})
		}
	})
}
