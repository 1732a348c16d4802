package commands

import (
	"maps"
	"slices"
	"strings"
	"sync"

	"understudy.example/pkg/redis/ascii"
	"understudy.example/pkg/redis/executor"
	"understudy.example/pkg/redis/resp"
)

// This file implements COMMAND, from which libraries learn what they may send. It describes only what is supported.

// commandsByFlags lists the supported commands and subcommands under their flags in Redis 7.2.
var commandsByFlags = map[string]string{
	"readonly": `bitcount bitpos dump geodist geohash geopos georadius_ro georadiusbymember_ro geosearch getrange hgetall
		hkeys hrandfield hscan hvals keys lindex lpos lrange memory|usage pfcount randomkey scan sdiff sinter smembers
		srandmember sscan substr sunion xinfo|consumers xinfo|groups xinfo|stream xpending xrange xrevrange zrandmember
		zrange zrangebylex zrangebyscore zrevrange zrevrangebylex zrevrangebyscore zscan`,
	"readonly fast": `bitfield_ro dbsize exists expiretime get getbit hexists hget hlen hmget hstrlen llen mget pexpiretime
		pttl scard sismember smismember strlen touch ttl type xlen zcard zcount zlexcount zmscore zrank zrevrank zscore`,
	"readonly movablekeys":          "sintercard sort_ro zdiff zinter zintercard zunion",
	"readonly blocking movablekeys": "xread",

	"write": `del flushall flushdb lrem ltrim rename xgroup|delconsumer xgroup|destroy xgroup|setid xtrim zremrangebylex
		zremrangebyrank zremrangebyscore`,
	"write fast": `expire expireat getdel getex hdel lpop move persist pexpire pexpireat renamenx rpop smove spop srem
		unlink xack xautoclaim xclaim xdel zpopmax zpopmin zrem`,
	"write denyoom": `bitfield bitop copy geoadd geosearchstore linsert lmove lset mset msetnx pfmerge psetex restore rpoplpush
		sdiffstore set setbit setex setrange sinterstore sunionstore xgroup|create xgroup|createconsumer zrangestore`,
	"write denyoom fast": `append decr decrby getset hincrby hincrbyfloat hmset hset hsetnx incr incrby incrbyfloat lpush
		lpushx pfadd rpush rpushx sadd setnx xadd xsetid zadd zincrby`,
	"write movablekeys":          "lmpop zmpop",
	"write denyoom movablekeys":  "georadius georadiusbymember sort zdiffstore zinterstore zunionstore",
	"write blocking":             "blpop brpop",
	"write blocking fast":        "bzpopmax bzpopmin",
	"write blocking movablekeys": "blmpop bzmpop xreadgroup",
	"write denyoom blocking":     "blmove brpoplpush",

	"pubsub loading stale":          "pubsub|channels pubsub|numpat pubsub|numsub pubsub|shardchannels pubsub|shardnumsub",
	"pubsub loading stale fast":     "publish spublish",
	"pubsub noscript loading stale": "psubscribe punsubscribe ssubscribe subscribe sunsubscribe unsubscribe",

	"noscript":       "script|exists script|flush",
	"noscript stale": "script|load",
	"noscript stale skip_monitor no_mandatory_keys movablekeys":          "eval evalsha",
	"readonly noscript stale skip_monitor no_mandatory_keys movablekeys": "eval_ro evalsha_ro",

	"noscript loading stale": `client|caching client|getname client|id client|info client|reply client|setinfo
		client|setname client|tracking`,
	"admin noscript loading stale allow_busy":        "replconf",
	"admin noscript no_async_loading no_multi":       "sync",
	"noscript loading stale skip_slowlog":            "exec",
	"noscript loading stale fast allow_busy":         "discard multi unwatch watch",
	"noscript loading stale fast no_auth allow_busy": "auth hello quit",

	"":                             "client config memory pubsub script slowlog wait xgroup xinfo",
	"fast":                         "ping",
	"loading stale":                "command command|count command|info command|list info",
	"loading stale fast":           "echo select time",
	"admin loading stale":          "slowlog|get slowlog|len slowlog|reset",
	"admin noscript loading stale": "client|kill client|list config|get config|resetstat config|set monitor",
}

// subcommandArities has the supported subcommands of each command, with their [executor.Command.Arity].
var subcommandArities = map[string]map[string]int{
	"client": {
		"caching": 3, "getname": 2, "id": 2, "info": 2, "kill": -3, "list": -2,
		"reply": 3, "setinfo": 4, "setname": 3, "tracking": -3,
	},
	"command": {"count": 2, "info": -2, "list": -2},
	"config":  {"get": -3, "resetstat": 2, "set": -4},
	"memory":  {"usage": -3},
	"pubsub":  {"channels": -2, "numpat": 2, "numsub": -2, "shardchannels": -2, "shardnumsub": -2},
	"script":  {"exists": -3, "flush": -2, "load": 3},
	"slowlog": {"get": -2, "len": 2, "reset": 2},
	"xgroup":  {"create": -5, "createconsumer": 5, "delconsumer": 5, "destroy": 4, "setid": -5},
	"xinfo":   {"consumers": 4, "groups": 3, "stream": -3},
}

// maxDescribedCommands limits the names in COMMAND INFO, because each can add kilobytes to the reply.
const maxDescribedCommands = 1024

// catalog holds the replies of COMMAND. It is immutable.
type catalog struct {
	commands []resp.Reply          // the descriptions, without those of subcommands
	byName   map[string]resp.Reply // the descriptions of commands and subcommands
	names    []string              // the keys of byName, sorted
}

// introspectionCommand returns COMMAND. It reads t at its first call, because the server has yet to add its own commands.
func introspectionCommand(t *Table) executor.Command {
	load := sync.OnceValue(func() *catalog { return newCatalog(t.Supported()) })
	return reader("command", -1, nil, func(c *executor.Call) resp.Reply {
		c.RequireProxy()
		r := load().run(c)
		c.Spend(int64(resp.ReplyBytes(r))) // The reply is shared, but each of its elements is still visited.
		return r
	})
}

func newCatalog(entries []*Entry) *catalog {
	flags := map[string]resp.SetReply{}
	for words, names := range commandsByFlags {
		for name := range strings.FieldsSeq(names) {
			for word := range strings.FieldsSeq(words) {
				flags[name] = append(flags[name], resp.Status(word))
			}
		}
	}

	// Some clients require all ten elements. The empty ones are the ACL categories, tips and key specifications.
	l := &catalog{byName: map[string]resp.Reply{}}
	describe := func(name string, arity int, keys keyPositions, subcommands []resp.Reply) resp.Reply {
		l.byName[name] = []resp.Reply{
			name,
			int64(arity),
			flags[name],
			int64(keys.first),
			int64(keys.last),
			int64(keys.step),
			resp.SetReply{},
			resp.SetReply{},
			resp.SetReply{},
			subcommands,
		}
		return l.byName[name]
	}

	for _, e := range entries {
		var subcommands []resp.Reply
		for _, name := range slices.Sorted(maps.Keys(e.subcommands)) {
			arity := e.subcommands[name]
			subcommands = append(subcommands, describe(e.Name+"|"+name, arity, e.locateKeys(arity, name), nil))
		}

		var keys keyPositions
		if subcommands == nil {
			keys = e.locateKeys(e.Arity)
		}

		arity := e.Arity
		if e.Name == "exec" { // It rejects arguments itself, because it must then discard the transaction.
			arity = 1
		}
		l.commands = append(l.commands, describe(e.Name, arity, keys, subcommands))
	}

	l.names = slices.Sorted(maps.Keys(l.byName))
	return l
}

// keyPositions has the indexes of a command's keys, except those that depend on other arguments. A negative one counts from
// the end. It is zero if there are none.
type keyPositions struct{ first, last, step int }

// locateKeys finds the positions by applying [executor.Command.Keys] to sample arguments, so that the two cannot disagree.
func (e *Entry) locateKeys(arity int, subcommand ...string) keyPositions {
	// These four declare no keys to the engine. Redis counts a shard channel as a key.
	switch {
	case isListed("watch ssubscribe sunsubscribe", e.Name):
		return keyPositions{1, -1, 1}
	case e.Name == "spublish":
		return keyPositions{1, 1, 1}
	case e.Keys == nil:
		return keyPositions{}
	}

	// None is a number or an option. With the name, their count is even, as MSET requires.
	args := slices.Concat([]string{e.Name}, subcommand, strings.Fields("a b c d e f g h i j k"))
	if arity > 0 {
		args = args[:arity]
	}
	keys := slices.Compact(slices.Clone(e.Keys(args)))
	if len(keys) == 0 {
		return keyPositions{}
	}

	p := keyPositions{first: slices.Index(args, keys[0]), last: slices.Index(args, keys[len(keys)-1]), step: 1}
	if len(keys) > 1 {
		p.step = slices.Index(args, keys[1]) - p.first
	}
	if isVariadic := len(keys) > 2; isVariadic {
		p.last -= len(args)
	}
	return p
}

// COMMAND [COUNT]
// COMMAND INFO [name ...]
// COMMAND LIST [FILTERBY MODULE|PATTERN filter]
func (l *catalog) run(c *executor.Call) resp.Reply {
	switch {
	case len(c.Args) == 1 || IsSubcommand(c.Args, "INFO", 0):
		return l.commands
	case IsSubcommand(c.Args, "COUNT", 0):
		return int64(len(l.commands))
	case ascii.EqualFold(c.Args[1], "INFO"):
		return l.describe(c.Args[2:])
	case ascii.EqualFold(c.Args[1], "LIST"):
		return l.list(c, c.Args[2:])
	}
	return RejectSubcommand(c.Args, "COUNT", "INFO", "LIST")
}

func (l *catalog) describe(names []string) resp.Reply {
	if len(names) > maxDescribedCommands {
		return resp.Failuref(resp.CodeLimit, "COMMAND INFO has too many names: %d, limit %d", len(names), maxDescribedCommands)
	}

	replies := make([]resp.Reply, len(names))
	for i, name := range names {
		replies[i] = l.byName[ascii.ToLower(keyword(name))]
	}
	return replies
}

func (l *catalog) list(c *executor.Call, args words) resp.Reply {
	if len(args) == 0 {
		return resp.StringReplies(l.names)
	}

	args.expect("FILTERBY")
	kind, filter := keyword(args.next()), args.next()
	args.expectEnd()

	switch kind {
	case "MODULE":
		return []resp.Reply{}
	case "ACLCAT":
		return resp.Failuref(resp.CodeUnsupported, "commands have no ACL categories: filter by PATTERN").Routine()
	case "PATTERN":
		c.Spend(int64(len(filter)))
		matches := c.Matcher(ascii.ToLower(filter))
		return resp.StringReplies(slices.DeleteFunc(slices.Clone(l.names), func(name string) bool { return !matches(name) }))
	}
	return resp.ReplySyntaxError
}
