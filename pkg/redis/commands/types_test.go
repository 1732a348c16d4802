package commands_test

import (
	"testing"

	"understudy.example/client/redis/redistest"
	"understudy.example/pkg/redis/collection"
)

// These tests show each command once. deploy/test/redis compares their options and errors with Redis.

// runWithBothGeometries runs a transcript with collections that fit their root, and with tiny pages.
func runWithBothGeometries(t *testing.T, transcript string) {
	t.Helper()
	for _, geometry := range []collection.Geometry{collection.DefaultGeometry, collection.TinyGeometry} {
		redistest.Run(t, func(f *redistest.Fixture) {
			f.Configure(func(o *redistest.Options) { o.Engine.Geometry = geometry })
			f.Connect().Run(transcript)
		})
	}
}

func TestLists_ReplyLikeRedis(t *testing.T) {
	runWithBothGeometries(t, `
		LPUSHX l a => 0
		RPUSH l c d e c f g h i j => 9
		LPUSH l b a => 11
		RPUSHX l k => 12
		TYPE l => list
		GET l => -WRONGTYPE ...
		LPOS l c RANK -1 COUNT 0 => [5 2]
		LREM l -1 c => 1
		LINSERT l AFTER b x => 12
		LSET l -1 z => OK
		LSET l 99 z => -ERR index out of range
		LINDEX l 2 => "x"
		LTRIM l 1 -1 => OK
		LRANGE l 0 -1 => ["b" "x" "c" "d" "e" "f" "g" "h" "i" "j" "z"]
		LPOP l => "b"
		RPOP l 2 => ["z" "j"]
		LMPOP 2 missing l LEFT COUNT 2 => ["l" ["x" "c"]]
		LMOVE l m LEFT RIGHT => "d"
		RPOPLPUSH l m => "i"
		BLMOVE l m RIGHT RIGHT 1 => "h"
		BRPOPLPUSH l m 1 => "g"
		LLEN m => 4
		BLPOP missing l 1 => ["l" "e"]
		BRPOP l 1 => ["l" "f"]
		BLPOP l 0.1 => nil
		BLMPOP 1 1 m LEFT COUNT 9 => ["m" ["g" "i" "d" "h"]]
		EXISTS l m => 0`)
}

func TestHashes_ReplyLikeRedis(t *testing.T) {
	runWithBothGeometries(t, `
		HSET h e 1 d 2 c 3 e 4 => 3
		HMSET h b text a 0.1 => OK
		HSETNX h a 9 => 0
		HINCRBY h c -5 => -2
		HINCRBY h b 1 => -ERR hash value is not an integer
		HINCRBYFLOAT h a 0.2 => "0.3"
		HGETALL h => ["e" "4" "d" "2" "c" "-2" "b" "text" "a" "0.3"]
		HGET h b => "text"
		HMGET h d x => ["2" nil]
		HEXISTS h x => 0
		HSTRLEN h b => 4
		HSCAN h 0 MATCH [ab] => ["0" ["b" "text" "a" "0.3"]]
		EXPIRE h 100 => 1
		RENAME h g => OK
		HDEL g a b c d x => 4
		TTL g => 100
		HLEN g => 1
		HKEYS g => ["e"]
		HVALS g => ["4"]
		HRANDFIELD g -2 WITHVALUES => ["e" "4" "e" "4"]
		LLEN g => -WRONGTYPE ...`)
}

func TestSets_ReplyLikeRedis(t *testing.T) {
	runWithBothGeometries(t, `
		SADD s 10 9 3 2 1 1 => 5
		SADD t 2 3 4 => 3
		SMEMBERS s => ["1" "2" "3" "9" "10"]
		SISMEMBER s 9 => 1
		SMISMEMBER s 1 4 => [1 0]
		SSCAN s 0 MATCH 1* => ["0" ["1" "10"]]
		SUNION s t => ["1" "2" "3" "4" "9" "10"]
		SINTER s t => ["2" "3"]
		SDIFF s t => ["1" "9" "10"]
		SINTERCARD 2 s t LIMIT 1 => 1
		SUNIONSTORE u s t => 6
		SINTERSTORE u u t => 3
		SDIFFSTORE u u s => 1
		SRANDMEMBER u -2 => ["4" "4"]
		SPOP u => "4"
		SMOVE s t 9 => 1
		SREM t 9 10 => 1
		SCARD s => 4
		SCAN 0 TYPE set MATCH [su] COUNT 100 => ["0" ["s"]]`)
}

func TestSortedSets_ReplyLikeRedis(t *testing.T) {
	runWithBothGeometries(t, `
		ZADD z 1 a 2 b 3 c 4 d 5 e inf f => 6
		ZADD z GT CH 0 a 2.5 b => 1
		ZINCRBY z -inf f => -ERR resulting score is not a number (NaN)
		ZSCORE z b => "2.5"
		ZMSCORE z f x => ["inf" nil]
		ZRANK z c WITHSCORE => [2 "3"]
		ZREVRANK z c => 3
		ZCOUNT z (1 4 => 3
		ZRANGE z 5 (1 BYSCORE REV LIMIT 1 2 => ["d" "c"]
		ZREVRANGE z 0 1 WITHSCORES => ["f" "inf" "e" "5"]
		ZRANGEBYSCORE z -inf 3 => ["a" "b" "c"]
		ZREVRANGEBYSCORE z +inf 5 => ["f" "e"]
		ZSCAN z 0 MATCH b => ["0" ["b" "2.5"]]
		ZRANGESTORE y z 0 1 => 2
		ZUNION 2 y z WEIGHTS 10 1 AGGREGATE MAX => ["c" "d" "e" "a" "b" "f"]
		ZINTER 2 y z WITHSCORES => ["a" "2" "b" "5"]
		ZDIFF 2 z y => ["c" "d" "e" "f"]
		ZINTERCARD 2 y z => 2
		ZUNIONSTORE n 1 z WEIGHTS 0 => 6
		ZLEXCOUNT n (a [c => 2
		ZRANGEBYLEX n - (c => ["a" "b"]
		ZREVRANGEBYLEX n + [e => ["f" "e"]
		ZREMRANGEBYLEX n [e + => 2
		ZINTERSTORE n 2 n z => 4
		ZDIFFSTORE n 2 n y => 2
		ZREMRANGEBYRANK n 0 0 => 1
		ZREMRANGEBYSCORE n 4 4 => 1
		ZREM y a x => 1
		ZRANDMEMBER y 5 WITHSCORES => ["b" "2.5"]
		ZPOPMIN z => ["a" "1"]
		ZPOPMAX z 1 => ["f" "inf"]
		ZMPOP 2 n z MIN => ["z" [["b" "2.5"]]]
		BZPOPMIN z 1 => ["z" "c" "3"]
		BZPOPMAX z 1 => ["z" "e" "5"]
		BZMPOP 1 1 z MAX COUNT 2 => ["z" [["d" "4"]]]
		ZCARD z => 0`)
}

func TestStreams_ReplyLikeRedis(t *testing.T) {
	runWithBothGeometries(t, `
		XADD x NOMKSTREAM * f v => nil
		XADD x 1-1 a 1 => "1-1"
		XADD x 1-* b 2 => "1-2"
		XADD x 1-2 c 3 => -ERR The ID specified in XADD is equal or smaller than the target stream top item
		XADD x 2 c 3 => "2-0"
		XADD x MAXLEN 3 3-0 d 4 => "3-0"
		XRANGE x - (3-0 => [["1-2" ["b" "2"]] ["2-0" ["c" "3"]]]
		XREVRANGE x + - COUNT 1 => [["3-0" ["d" "4"]]]
		XREAD COUNT 1 STREAMS x missing 1-2 0 => [["x" [["2-0" ["c" "3"]]]]]
		XREAD BLOCK 10 STREAMS x $ => nil
		XDEL x 2-0 9-0 => 1
		XTRIM x MAXLEN ~ 1 => 0
		XTRIM x MINID 4 => 2
		XLEN x => 0
		TYPE x => stream`)
}

func TestBitfields_ReplyLikeRedis(t *testing.T) {
	runWithBothGeometries(t, `
		BITFIELD b SET u8 #0 65 INCRBY u8 #1 66 => [0 66]
		GET b => "AB"
		BITFIELD b INCRBY i8 0 100 OVERFLOW SAT INCRBY i8 0 -100 OVERFLOW FAIL INCRBY u8 8 200 => [-91 -128 nil]
		BITFIELD_RO b GET u4 0 GET i64 100 => [8 0]
		BITFIELD_RO b SET u1 0 1 => -ERR BITFIELD_RO only supports the GET subcommand`)
}

func TestBitmaps_ReplyLikeRedis(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		f.Connect().Run(`
			BITCOUNT b => 0
			SET b foobar EX 100 => OK
			BITCOUNT b => 26
			BITCOUNT b 1 -5 BYTE => 6
			BITCOUNT b 5 30 BIT => 17
			BITCOUNT b 1 => -ERR syntax error
			SETBIT b 7 1 => 0
			GETBIT b 7 => 1
			GET b => "goobar"
			TTL b => 100
			SETBIT b 7 2 => -ERR bit is not an integer or out of range
			GETBIT b #7 => -ERR bit offset is not an integer or out of range
			GETBIT b 4294967295 => 0
			SETBIT b 12582910 0 => 0
			SETBIT b 12582911 1 => 0
			SETBIT b 12582912 1 => -LIMIT ...
			BITPOS b 1 6 => 12582911
			BITOP NOT c b => 1572864
			APPEND b x => 1572865
			BITOP NOT c b => -LIMIT ...`)
	})
}

func TestBitmaps_AreCombinedAndSearched(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		f.Connect().Run(`
			MSET a "\xff\xf0" b "\x0f" => OK
			SET c old EX 100 => OK
			BITOP AND c a b => 2
			TTL c => -1
			BITPOS c 1 => 4
			BITPOS c 1 1 => -1
			BITOP XOR c c a missing => 2
			BITPOS c 0 5 -1 BIT => 5
			BITOP OR c b a => 2
			BITPOS c 0 => 12
			SET c "\xff" => OK
			BITPOS c 0 => 8
			BITPOS c 0 0 -1 => -1
			BITOP NOT c missing => 0
			EXISTS c => 0
			BITPOS c 0 => 0
			SET c text => OK
			SUBSTR c 1 -2 => "ex"`)
	})
}

func TestHyperLogLogs_ReplyLikeRedis(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		f.Connect().Run(`
			PFCOUNT h => 0
			PFADD h => 1
			EXPIRE h 100 => 1
			PFADD h a b c => 1
			PFADD i c d => 1
			PFCOUNT h i missing => 4
			PFMERGE h i missing => OK
			PFCOUNT h => 4
			TTL h => 100
			SET cached "HYLL\x01\x00\x00\x00\x07\x00\x00\x00\x00\x00\x00\x00\x7f\xff" => OK
			PFCOUNT cached => 7
			PFCOUNT cached cached => 0
			PFADD cached a => 1
			PFCOUNT cached => 1
			APPEND i x => ...
			PFMERGE h i => -INVALIDOBJ Corrupted HLL object detected
			SET i "" => OK
			PFADD i a => -WRONGTYPE Key is not a valid HyperLogLog string value.`)
	})
}

func TestHyperLogLogs_WriteOnlyChanges(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		f.Connect().Run(`
			PFADD h a => 1
			WATCH h => OK
			PFADD h a => 0
			PFCOUNT h => 1
			EVAL_RO "return redis.call('pfcount', 'h')" 0 => 1
			MULTI => OK
			EXEC => []`)
	})
}
