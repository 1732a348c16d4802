package redis

import (
	"crypto/sha1"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"
)

func (g *generator) script() request {
	switch n := g.IntN(20); {
	case n == 0:
		return g.vary(command("EVAL", pick(g, "return {#KEYS, #ARGV}", "return (", ""), pick(g, "0", "1", "2", "-1", g.notInteger()), g.key()))
	case n < 6:
		return g.libraryScript()
	}

	var statements []string
	if g.oneIn(20) { // The proxy first runs the rest as a trial.
		statements = append(statements, "for i = 1, 17 do redis.call('exists', 'undeclared' .. i) end")
	}
	for range g.IntN(4) {
		statements = append(statements, g.statement())
	}
	text := "local r = {}\n" + strings.Join(statements, "\n") + "\nreturn " + pick(g, "r", "r[1]", g.expression(2), g.expression(2))
	if g.oneIn(5) {
		text = g.shebang() + "\n" + text
	}
	return command(g.word("EVAL EVAL EVAL EVAL EVAL_RO"), text, "2", g.key(), g.key(), g.value(), g.integer())
}

// shebang returns the line that declares a script's flags, which may be invalid.
func (g *generator) shebang() string {
	if g.oneIn(4) {
		return pick(g, "#!lua", "#!lua", "#!lua flags=bogus", "#!lua name=a", "#!python")
	}

	flag := func() string {
		return g.word("no-writes no-writes allow-oom allow-stale no-cluster allow-cross-slot-keys")
	}
	return "#!lua flags=" + strings.Join(repeat(g.IntN(3), flag), ",")
}

// storedScript runs a script by its hash, which may be unknown.
func (g *generator) storedScript() []request {
	run := g.script()
	if len(run.args) < 2 {
		return []request{run}
	}
	text := fmt.Sprint(run.args[1], " -- ", g.Uint64()) // We may have cached the original for a discarded transaction.
	hash := fmt.Sprintf(g.word("%x %x %X"), sha1.Sum([]byte(text)))
	run.args[0], run.args[1] = g.word("EVALSHA EVALSHA EVALSHA_RO"), hash

	load := command("SCRIPT", "LOAD", text)
	before := pick(g, load, load, load, command("SCRIPT", "FLUSH", g.word("SYNC async bogus")), command("SCRIPT", "NOSUCH"))
	return []request{g.vary(before), g.vary(command("SCRIPT", "EXISTS", hash, "0")), run}
}

func (g *generator) statement() string {
	switch g.IntN(16) {
	case 0:
		// For about one number in a thousand, Redis does not find the shortest digits. These are not among them.
		number := g.number(0) + " / " + g.word("1 1 3 7 1000")
		return "redis.call('set', KEYS[1], " + number + ") r[#r+1] = redis.call('get', KEYS[1])"
	case 1:
		return "r[#r+1] = redis.pcall('incrby', KEYS[2], " + g.number(1) + ")"
	case 2:
		return "r[#r+1] = " + g.expression(2)
	case 3:
		return "r[#r+1] = type(" + g.call() + ")"
	case 4:
		return "r[#r+1] = {pcall(function() return " + g.call() + " end)}"
	case 5:
		return "if " + g.call() + " then " + g.failure() + " end"
	}
	return "r[#r+1] = " + g.call()
}

// hasBlockOption finds the stream reads that Redis 7.2 rejects in a script, as we do. Redis 8.8 ignores the option there.
func hasBlockOption(args []string) bool {
	return slices.ContainsFunc(args, func(arg string) bool { return strings.EqualFold(arg, "BLOCK") })
}

func (g *generator) call() string {
	args := g.vary(command(g.dataArgs(g.key())...)).args
	if g.oneIn(10) || hasBlockOption(args) {
		args = g.vary(command("SELECT", g.database())).args
	}

	for i, arg := range args {
		n, err := strconv.ParseInt(arg, 10, 48)
		switch {
		case len(arg) > 1024 && arg != strings.Repeat("k", maxKeyBytes): // ARGV[1] may be no valid key.
			args[i] = "ARGV[1]"
		case err == nil && strconv.FormatInt(n, 10) == arg && g.oneIn(2): // Pass it as a number.
		case i == 1 && g.oneIn(2):
			args[i] = g.word("KEYS[1] KEYS[2]")
		default:
			args[i] = quote(arg, `\%03d`)
		}
	}
	return g.word("redis.call redis.pcall") + "(" + strings.Join(args, ", ") + ")"
}

// failure returns a statement that ends the script with an error.
func (g *generator) failure() string {
	return pick(g,
		"error('failed')", "error({err = 'LIMIT reached'})", "error(redis.error_reply('LIMIT reached'))", "error('failed', 0)",
		"return redis.error_reply('LIMIT reached')", "global = 1", "return undefined", "return r.a.b", "return 1 + {}",
		"redis.call()", "redis.call('nosuch')", "redis.call('get')", "redis.call('get', {})", "redis.call('set', 'a', nil)",
		"redis.call('set', 'a', true)", "redis.call('multi')", "redis.call('eval', 'return 1', 0)", "return redis.pcall('nosuch')")
}

func (g *generator) expression(depth int) string {
	switch n := g.IntN(10); {
	case n < 2 && depth > 0:
		return "{" + strings.Join(repeat(g.IntN(4), func() string { return g.expression(depth - 1) }), ", ") + "}"
	case n < 4:
		return g.number(depth)
	case n < 7:
		return g.text(depth)
	case n < 8:
		return "tonumber(" + pick(g, "ARGV[1]", "ARGV[2]", "'1e2'", "' 12 '", "'0x1f'", "'.5'", "'1_0'", "''", "'010'", "'0b1'", "'z', 36", "false") + ")"
	}
	return pick(g, "true", "false", "nil", "KEYS", "ARGV", "ARGV[3]", "{a = 1}", "{ok = 'fine'}", "{ok = 1}", "{err = 'BAD thing'}", "{err = 'bad'}",
		"{ok = 'a\\r\\nb'}", "{err = 'BAD a\\r\\nb'}", "redis.status_reply('DONE')", "redis.error_reply('bad')", "redis.error_reply('-BAD thing')",
		"redis.replicate_commands()", "{unpack(KEYS)}", "select('#', unpack(ARGV))", "ARGV[1] == redis.call('get', KEYS[1])",
		"#redis.call('time')")
}

func (g *generator) number(depth int) string {
	if depth == 0 || g.oneIn(3) {
		return g.word("0 1 2 7 (-3) 10 1000 0.5 0.1 (-2.75) 3.999 1e-5 1e-7 1e15 1e17 1e21 1700000000123 9007199254740993 0xff #ARGV[1]")
	}

	a, b := g.number(depth-1), g.number(depth-1)
	return pick(g, "("+a+" + "+b+")", "("+a+" - "+b+")", "("+a+" * "+b+")", "("+a+" / "+g.word("3 7 1000")+")",
		"(math.floor("+a+") % "+g.word("2 8 -4")+")", g.word("math.floor math.ceil math.abs")+"("+a+")", g.word("math.min math.max")+"("+a+", "+b+")")
}

func (g *generator) text(depth int) string {
	if depth == 0 || g.oneIn(4) {
		return pick(g, "KEYS[1]", "ARGV[1]", "ARGV[2]", "''", "'Text'", `'\0\255\n'`, "[[a\\b]]")
	}

	a := g.text(depth - 1)
	return pick(g, "("+a+" .. "+g.text(depth-1)+")", "("+a+" .. "+g.word("1 -20 0.5 1700000000123")+")", "tostring("+g.number(depth)+")",
		"string.sub("+a+", "+g.word("1 2 -2 0")+", "+g.word("-1 1 3 100")+")", g.word("string.upper string.lower string.reverse")+"("+a+")",
		"table.concat({"+a+", 1, 'x'}, ':')", "tostring("+g.word("nil true math.huge -math.huge")+")",
		"string.format('"+g.word("%d %5d %.3f %f %.17g")+"', "+g.word("0 7 -3 2.5 1700000000123 '12'")+")", "string.format('%s:%s%%', 'a', "+g.number(1)+")")
}

// libraryScript returns a script with the logic of one that a rate limiter or lock library sends.
func (g *generator) libraryScript() request {
	key, token := g.key(), g.word("token text")
	milliseconds := strconv.FormatInt(g.ttl().Milliseconds(), 10)
	eval := func(text string, args ...string) request {
		return request{args: append([]string{"EVAL", text, "1", key}, args...), clockUnit: time.Millisecond}
	}

	switch g.IntN(8) {
	case 0:
		return eval(acquireLock, token, strconv.Itoa(len(token)), milliseconds)
	case 1:
		return eval(releaseLock, token)
	case 2:
		return eval(extendLock, token, "1000")
	case 3:
		return eval(fixedWindow, g.word("0 1"), milliseconds)
	case 4:
		return eval(consumePoints, g.word("1 5"), strconv.Itoa(int(g.ttl().Seconds())))
	case 5:
		return eval(incrementExisting, g.integer())
	}

	key = "rate" // Other keys may contain a number for which Redis does not find the shortest digits.
	return eval(cellRate, g.word("1 10"), g.word("4 16"), g.word("1 60"), fmt.Sprint(3e8+float64(g.IntN(1280))/128))
}

const (
	// As in redislock, but without GETRANGE.
	acquireLock = `
		if redis.call("set", KEYS[1], ARGV[1], "NX", "PX", ARGV[3]) then return redis.status_reply("OK") end
		if string.sub(redis.call("get", KEYS[1]), 1, tonumber(ARGV[2])) == ARGV[1] then
			return redis.call("set", KEYS[1], ARGV[1], "PX", ARGV[3])
		end`

	// As in redsync.
	releaseLock = `
		local val = redis.call("GET", KEYS[1])
		if val == ARGV[1] then return redis.call("DEL", KEYS[1]) elseif val == false then return -1 else return 0 end`

	// As in redis-py.
	extendLock = `
		local token = redis.call('get', KEYS[1])
		if not token or token ~= ARGV[1] then return 0 end
		local expiration = redis.call('pttl', KEYS[1])
		if expiration < 0 then return 0 end
		redis.call('pexpire', KEYS[1], ARGV[2] + expiration)
		return 1`

	// As in rate-limit-redis.
	fixedWindow = `
		local totalHits = redis.call("INCR", KEYS[1])
		local timeToExpire = redis.call("PTTL", KEYS[1])
		if timeToExpire <= 0 or ARGV[1] == "1" then
			redis.call("PEXPIRE", KEYS[1], tonumber(ARGV[2]))
			timeToExpire = tonumber(ARGV[2])
		end
		return { tostring(totalHits), timeToExpire }`

	// As in rate-limiter-flexible.
	consumePoints = `
		redis.call('set', KEYS[1], 0, 'EX', ARGV[2], 'NX')
		local consumed = redis.call('incrby', KEYS[1], ARGV[1])
		local ttl = redis.call('pttl', KEYS[1])
		if ttl == -1 then
			redis.call('expire', KEYS[1], ARGV[2])
			ttl = 1000 * ARGV[2]
		end
		return {tostring(consumed), ttl}`

	// As in django-redis.
	incrementExisting = `
		local exists = redis.call('EXISTS', KEYS[1])
		if (exists == 1) then return tostring(redis.call('INCRBY', KEYS[1], ARGV[1])) else return false end`

	// As in redis_rate, but the time is an argument and the key does not expire.
	cellRate = `
		local burst, rate, period, now = ARGV[1], ARGV[2], ARGV[3], tonumber(ARGV[4])
		local emission_interval = period / rate
		local tat = math.max(tonumber(redis.call("GET", KEYS[1])) or now, now)
		local new_tat = tat + emission_interval
		local diff = now - (new_tat - emission_interval * burst)
		if diff < 0 then return {0, 0, tostring(diff * -1), tostring(tat - now)} end
		redis.call("SET", KEYS[1], new_tat)
		return {1, diff / emission_interval, tostring(-1), tostring(new_tat - now)}`
)
