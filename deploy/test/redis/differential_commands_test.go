package redis

import (
	"math"
	"math/rand/v2"
	"slices"
	"strconv"
	"strings"
	"time"
)

// generator makes random commands. It avoids the differences that docs/reference/redis.md lists, and replies that
// depend on timing.
type generator struct {
	*rand.Rand
	start      time.Time
	usedTTLs   map[time.Duration]bool
	streamTime int // of the latest ID for XADD
}

func newGenerator(seed, stream uint64) *generator {
	return &generator{Rand: rand.New(rand.NewPCG(seed, stream)), start: time.Now(), usedTTLs: map[time.Duration]bool{}}
}

func (g *generator) oneIn(n int) bool { return g.IntN(n) == 0 }

func pick[T any](g *generator, choices ...T) T { return choices[g.IntN(len(choices))] }

func (g *generator) word(words string) string { return pick(g, strings.Fields(words)...) }

func repeat[T any](count int, next func() T) []T {
	values := make([]T, count)
	for i := range values {
		values[i] = next()
	}
	return values
}

const (
	numDatabases = 16
	maxKeyBytes  = 8166 // in databases 1 to 15
)

// database returns an argument for SELECT. It prefers a few databases, so that commands interact.
func (g *generator) database() string {
	if g.oneIn(5) {
		return pick(g, "16", "-1", "4294967296", g.notInteger())
	}
	return strconv.Itoa(pick(g, 0, 0, 0, 0, 1, 1, 15, g.IntN(numDatabases)))
}

var allKeys = []string{
	"a", "b", "c", "ab", "abc", "A", "user:1", "user:2", "user:10", "a/b", "a b", "a*", "[a]", "a-c", "^", `\`, "'\"", "é",
	"\x00", "a\x00b", "\r\n", "\xff", "\xff\xff", "a\xff", strings.Repeat("k", maxKeyBytes),
}

// key prefers a few keys, so that commands interact.
func (g *generator) key() string { return pick(g, allKeys[:pick(g, 3, len(allKeys))]...) }

func (g *generator) value() string {
	switch n := g.IntN(100); {
	case n < 50:
		return g.integer()
	case n < 80:
		return pick(g, "", "text", "token", "1.5", "1e3", " 1", "1 ", "0x10", "-", "9223372036854775808", "\r\n+OK\r\n", "it's", "$-1")
	case n < 99:
		return "\x00" + string(repeat(g.IntN(20), func() byte { return byte(g.Uint32()) }))
	}
	return strings.Repeat("large", 4000) // exceeds the read buffer
}

func (g *generator) integer() string {
	if g.oneIn(5) {
		return g.word("9223372036854775807 9223372036854775806 -9223372036854775808 -9223372036854775807 4294967296 9007199254740993")
	}
	return strconv.Itoa(g.IntN(20) - 5)
}

func (g *generator) notInteger() string {
	return pick(g, "", "x", "007", "+1", "-0", "-", "1.0", "1e3", " 1", "1 ", "1\x00", "0x1", "1_0", "9223372036854775808", "-9223372036854775809")
}

// fragment returns an argument for APPEND or SETRANGE. It cannot form an integer such as 007, which only our INCR accepts.
func (g *generator) fragment() string {
	return pick(g, "", "x", ".5", "e2", "text", "\x00\xff", "\r\n")
}

// unusualFloats covers the syntax of C's strtold and the range of an x86 long double, and includes invalid numbers.
var unusualFloats = append(strings.Fields(`
	0.1 0.2 -0.3 .5 5. +1.5 -0 -0.0 007 010 1E3 1e+3 5.e-3 1e0000000002 1e-17 5e-18 -1e-18 18446744073709551617
	. - + e3 .e3 1e 1e+ 1.2.3 1,5 1_0 --1 1f 1p3 0b1 0o7 0x 0x. 0xp1 0x1p 0x_1 0x10 0X1F -0x.8 0x1. 0x1e3 0x1.8p1 0x1P-18 0x3p-18
	inf -inf +INF Infinity infin nan -NaN nan(1) 1e308 1e309 1e4932 -1e4932 1.2e4932 0x1p16383 0x1p16384
	1e-4940 4e-4951 2e-4951 1e-4951 1e-5000 0x1p-16445 0x1.8p-16446 0x1p-16446 0x1p-16447
	1e999999 1e99999999999 1e-99999999999 0e999999 0e99999999999 0x0p99999999999999999999`),
	"", " 1", "1 ", "\t1", "1\n", "1\x00", "\x001", "1."+strings.Repeat("0", 5117), "1."+strings.Repeat("0", 5118))

func (g *generator) float() string {
	switch g.IntN(4) {
	case 0:
		return pick(g, unusualFloats...)
	case 1:
		return g.integer()
	}

	number := g.NormFloat64() * math.Pow10(g.IntN(50)-20)
	return strconv.FormatFloat(number, pick[byte](g, 'f', 'e', 'G', 'x'), g.IntN(25)-1, 64)
}

// ttl returns a number of hours that the round has not used yet. Thus no key expires, and which of two deadlines is later
// does not depend on when they were set.
func (g *generator) ttl() time.Duration {
	for {
		ttl := time.Duration(1+g.IntN(1_000_000)) * time.Hour
		if !g.usedTTLs[ttl] {
			g.usedTTLs[ttl] = true
			return ttl
		}
	}
}

// expiry returns an argument for the option EX, PX, EXAT or PXAT.
func (g *generator) expiry(option string) string {
	isAbsolute := strings.HasSuffix(option, "AT")
	switch n := g.IntN(20); {
	case n == 0:
		return g.notInteger()
	case n == 1:
		return g.word("0 -1 -100000 -9223372036854775808")
	case n == 2 && option != "PXAT": // There it does not overflow, and we would cap it.
		return "9223372036854775807"
	case n == 3 && isAbsolute:
		return "1000"
	}

	milliseconds := g.ttl().Milliseconds()
	if isAbsolute {
		milliseconds += g.start.UnixMilli()
	}
	if strings.HasPrefix(option, "E") {
		return strconv.FormatInt(milliseconds/1000, 10)
	}
	return strconv.FormatInt(milliseconds, 10)
}

// options returns any combination of words, which need not be valid.
func (g *generator) options(words string) (args []string) {
	for range pick(g, 0, 1, 1, 1, 2, 2, 3) {
		option := g.word(words)
		args = append(args, pick(g, option, strings.ToLower(option)))
		if strings.HasPrefix(option, "EX") || strings.HasPrefix(option, "PX") {
			args = append(args, g.expiry(option))
		}
	}
	return args
}

// dataArgs returns a command for strings or keys, whose reply contains no time.
func (g *generator) dataArgs(key string) []string {
	switch g.IntN(23) {
	case 0, 1:
		if g.oneIn(4) {
			return []string{g.word("GETRANGE SUBSTR"), key, g.word("0 1 2 -1 -2 -100 100 x"), g.word("0 1 3 -1 -2 -99 -101 100")}
		}
		return []string{g.word("GET GET GETDEL STRLEN TYPE PERSIST"), key}
	case 2, 3, 4:
		return append([]string{"SET", key, g.value()}, g.options("NX XX GET KEEPTTL EX PX EXAT PXAT EX PX PERSIST")...)
	case 5:
		return append([]string{"GETEX", key}, g.options("PERSIST EX PX EXAT PXAT PERSIST EX PX NX KEEPTTL")...)
	case 6:
		return pick(g, []string{"SETEX", key, g.expiry("EX"), g.value()}, []string{"PSETEX", key, g.expiry("PX"), g.value()})
	case 7:
		return []string{g.word("SETNX GETSET"), key, g.value()}
	case 8:
		pairs := repeat(g.IntN(3), func() []string { return []string{g.key(), g.value()} })
		return append([]string{g.word("MSET MSETNX"), key, g.value()}, slices.Concat(pairs...)...)
	case 9:
		return []string{g.word("INCR DECR"), key}
	case 10:
		return []string{g.word("INCRBY DECRBY"), key, pick(g, g.integer(), g.integer(), g.integer(), g.notInteger())}
	case 11, 12:
		return append([]string{g.word("MGET MGET EXISTS TOUCH DEL UNLINK"), key}, repeat(g.IntN(4), g.key)...)
	case 13, 14:
		form := pick(g, [2]string{"EXPIRE", "EX"}, [2]string{"PEXPIRE", "PX"}, [2]string{"EXPIREAT", "EXAT"}, [2]string{"PEXPIREAT", "PXAT"})
		return append([]string{form[0], key, g.expiry(form[1])}, g.options("NX XX GT LT")...)
	case 15, 16:
		return []string{g.word("RENAME RENAMENX"), key, g.key()}
	case 17:
		return []string{"APPEND", key, g.fragment()}
	case 18:
		return []string{"SETRANGE", key, pick(g, "0", "0", "1", "3", "40", "-1", g.notInteger()), g.fragment()}
	case 19:
		return []string{"INCRBYFLOAT", key, g.float()}
	case 20:
		return slices.Concat([]string{"COPY", key, g.key()}, pick(g, nil, []string{"DB", g.database()}), g.options("REPLACE"))
	case 21:
		return []string{"MOVE", key, g.database()}
	}
	return pick(g, []string{"PING"}, []string{"PING", g.value()}, []string{"ECHO", g.value()})
}

func (g *generator) dataCommand(key string) request {
	switch g.IntN(16) {
	case 0:
		return g.vary(request{args: []string{g.word("TTL EXPIRETIME"), key}, clockUnit: time.Second})
	case 1:
		return g.vary(request{args: []string{g.word("PTTL PEXPIRETIME"), key}, clockUnit: time.Millisecond})
	}
	return g.vary(command(g.dataArgs(key)...))
}

// vary sometimes changes the spelling, the encoding or the number of arguments. It moves no argument, which could become a
// short TTL.
func (g *generator) vary(r request) request {
	switch g.IntN(40) {
	case 0:
		r.args = r.args[:1+g.IntN(len(r.args))]
	case 1:
		r.args = append(r.args, "bogus")
	case 2, 3, 4:
		r.args[0] = strings.ToLower(r.args[0])
	case 5:
		r.args[0] = r.args[0][:1] + strings.ToLower(r.args[0][1:])
	}
	r.isInline = g.oneIn(10) && len(encodeInline(r.args...)) < 16<<10
	return r
}

// anyCommands returns a command, or a few that belong together.
func (g *generator) anyCommands() []request {
	switch n := g.IntN(100); {
	case n < 65:
		return []request{g.dataCommand(g.key())}
	case n < 87:
		return []request{g.script()}
	case n < 89:
		return g.storedScript()
	case n < 91:
		return g.transaction()
	}
	return []request{g.vary(command(g.sessionArgs()...))}
}

// nativePipeline returns commands that the proxy can send as one native transaction: reads, or writes of different keys.
func (g *generator) nativePipeline() (requests []request) {
	reads := g.oneIn(3)
	for _, i := range g.Perm(len(allKeys))[:2+g.IntN(10)] {
		key := allKeys[i]
		if reads {
			requests = append(requests, pick(g, command("GET", key), command("MGET", key, g.key()), command("EXISTS", key, g.key())))
			continue
		}
		requests = append(requests, pick(g,
			command("SET", key, g.value(), g.word("NX XX KEEPTTL")), command("SET", key, g.integer(), "PX", g.expiry("PX")),
			command("SETNX", key, g.value()), command("MSET", key, g.integer()), command("INCR", key), command("DEL", key),
			command("EXPIRE", key, g.expiry("EX"))))
	}
	return requests
}

// transaction returns MULTI, commands that may fail when they are queued or run, and EXEC or DISCARD.
func (g *generator) transaction() []request {
	requests := []request{command("MULTI")}
	exec := command("EXEC")
	for range g.IntN(8) {
		var next request
		switch n := g.IntN(50); {
		case n == 0:
			requests = append(requests, pick(g, command("MULTI"), command("WATCH", g.key()), command("NOSUCH", "a"), command("DISCARD", "a")))
			continue
		case n == 1:
			next = pick(g, command("UNWATCH"), command("TIME"))
		case n < 5:
			next = g.vary(command("SELECT", g.database()))
		case n < 13:
			next = g.script()
		default:
			next = g.dataCommand(g.key())
		}
		requests = append(requests, next)
		exec.queued = append(exec.queued, next)
	}

	switch g.IntN(30) {
	case 0, 1:
		return append(requests, command("DISCARD"))
	case 2:
		return append(requests, command("EXEC", "bogus"), command("DISCARD"))
	}
	return append(requests, exec)
}

func (g *generator) sessionArgs() []string {
	switch g.IntN(12) {
	case 0, 1:
		return []string{"SELECT", g.database()}
	case 2, 3, 4:
		return []string{"KEYS", g.pattern()}
	case 5:
		return []string{g.word("DBSIZE DBSIZE TIME EXEC DISCARD UNWATCH NOSUCH")}
	case 6:
		return pick(g, []string{"DBSIZE"}, []string{g.word("FLUSHDB FLUSHALL"), g.word("SYNC async bogus")}, []string{"SCAN", g.word("x 1.5 18446744073709551616")})
	case 7:
		return []string{"CLIENT", g.word("ID GETNAME getname NOSUCH")}
	case 8:
		return []string{"CLIENT", "SETNAME", g.clientName()}
	case 9:
		return []string{"CLIENT", "SETINFO", g.word("LIB-NAME lib-ver bogus"), g.clientName()}
	case 10:
		return []string{"INFO", g.word("server Memory persistence replication cluster bogus")}
	}
	return []string{"WAIT", pick(g, "0", "0", "-1", g.notInteger()), pick(g, "0", "1", "-1", g.notInteger())}
}

func (g *generator) clientName() string { return pick(g, "shop", "worker-1", "", "a b", "a\n", "é") }

// hello may switch the protocol, and then returns to the given version.
func (g *generator) hello(version string) []request {
	args := []string{"HELLO", pick(g, "2", "3", "2", "3", "1", "4", g.notInteger())}
	if g.oneIn(3) {
		args = append(args, "AUTH", "default", "anything")
	}
	if g.oneIn(2) {
		args = append(args, "setname", g.clientName())
	}

	auth := pick(g, command("AUTH", "default", "anything"), command("AUTH"), command("AUTH", "a", "b", "c"))
	return []request{auth, g.vary(command(args...)), command("CLIENT", "GETNAME"), command("GET", "missing"), command("HELLO", version)}
}

func (g *generator) pattern() string {
	element := func() string {
		return pick(g, "*", "*", "*", "?", "a", "a", "b", "c", "user:", "1", "[a-c]", "[c-a]", "[^a]", "[ab]", "[]", "[", "]", "^", "-",
			`\`, `\*`, `[\]a]`, "\x00", "\xff", "é")
	}
	return strings.Join(repeat(g.IntN(5), element), "")
}

func (g *generator) scanOptions() (args []string) {
	for range g.IntN(4) {
		args = append(args, pick(g,
			[]string{"MATCH", g.pattern()},
			[]string{"match", g.word("* a* user:? *b*")},
			[]string{"COUNT", pick(g, "1", "3", "7", "1000", "100000", "0", "-1", g.notInteger())},
			[]string{"TYPE", g.word("string STRING string hash")},
		)...)
	}
	if g.oneIn(20) {
		args = append(args, g.word("MATCH bogus"))
	}
	return args
}
