package wire

import (
	"maps"
	"slices"
	"strings"
)

// DropUnknownNames removes the commands and error codes that this version does not know.
//
// Checking only their syntax would let any user show an administrator a sentence, one word per command. An unknown name is
// no error, because a newer proxy may support more commands.
func (t ProxyTraffic) DropUnknownNames() {
	keepOnly(t.TopCommands, strings.Fields(redisCommands))
	keepOnly(t.Errors, strings.Fields(redisErrorCodes))
}

func keepOnly(counts map[string]uint64, names []string) {
	maps.DeleteFunc(counts, func(name string, _ uint64) bool { return !slices.Contains(names, name) })
}

const redisErrorCodes = `
	BUSYGROUP BUSYKEY ERR EXECABORT INVALIDOBJ LIMIT NOAUTH NOGROUP NOPERM NOPROTO NOSCRIPT OOM UNAVAILABLE UNSUPPORTED
	WRONGPASS WRONGTYPE other`

// redisCommands lists the commands that proxies support, because monitors do not link the Redis packages. A test in
// client/proxy checks that none is missing.
const redisCommands = `
	append auth bitcount bitfield bitfield_ro bitop bitpos blmove blmpop blpop brpop brpoplpush bzmpop bzpopmax bzpopmin
	client command config copy dbsize decr decrby del discard dump echo eval eval_ro evalsha evalsha_ro exec exists
	expire expireat expiretime flushall flushdb geoadd geodist geohash geopos georadius georadius_ro georadiusbymember
	georadiusbymember_ro geosearch geosearchstore get getbit getdel getex getrange getset hdel hello hexists hget
	hgetall hincrby hincrbyfloat hkeys hlen hmget hmset hrandfield hscan hset hsetnx hstrlen hvals incr incrby
	incrbyfloat info keys lindex linsert llen lmove lmpop lpop lpos lpush lpushx lrange lrem lset ltrim memory mget
	monitor move mset msetnx multi persist pexpire pexpireat pexpiretime pfadd pfcount pfmerge ping psetex psubscribe
	pttl publish pubsub punsubscribe quit randomkey rename renamenx replconf restore rpop rpoplpush rpush rpushx sadd
	scan scard script sdiff sdiffstore select set setbit setex setnx setrange sinter sintercard sinterstore sismember
	slowlog smembers smismember smove sort sort_ro spop spublish srandmember srem sscan ssubscribe strlen subscribe
	substr sunion sunionstore sunsubscribe sync time touch ttl type unlink unsubscribe unwatch wait watch xack xadd
	xautoclaim xclaim xdel xgroup xinfo xlen xpending xrange xread xreadgroup xrevrange xsetid xtrim zadd zcard zcount
	zdiff zdiffstore zincrby zinter zintercard zinterstore zlexcount zmpop zmscore zpopmax zpopmin zrandmember zrange
	zrangebylex zrangebyscore zrangestore zrank zrem zremrangebylex zremrangebyrank zremrangebyscore zrevrange
	zrevrangebylex zrevrangebyscore zrevrank zscan zscore zunion zunionstore`
