package commands

import (
	"math"
	"slices"
	"strconv"
	"time"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/redis/collection"
	"understudy.example/pkg/redis/executor"
	"understudy.example/pkg/redis/keyevent"
	"understudy.example/pkg/redis/resp"
)

// This file implements the commands that read and write values. See https://redis.io/docs/latest/commands/.

func stringCommands() []executor.Command {
	return []executor.Command{
		{Name: "get", Arity: 2, Keys: firstKey, Run: get, FromReads: getFromReads, ReadOnly: true},
		{Name: "mget", Arity: -2, Keys: allKeys, Run: mget, FromReads: mgetFromReads, ReadOnly: true},
		writer("getex", -2, firstKey, getex),
		writer("getdel", 2, firstKey, getdel),
		reader("strlen", 2, firstKey, strlen),
		reader("getrange", 4, firstKey, getrange),
		reader("substr", 4, firstKey, getrange),
		setCommand("set", -3, parseSet),
		setCommand("setex", 4, parseSetWithTTL("setex", inSeconds)),
		setCommand("psetex", 4, parseSetWithTTL("psetex", inMilliseconds)),
		setCommand("setnx", 3, parseSetnx),
		setCommand("getset", 3, parseGetset),
		{
			Name: "mset", Arity: -3, Keys: everyOtherKey, ExistenceOnly: always, Run: mset, Native: nativeMset,
			Event: keyevent.Set, MayEvict: true,
		},
		{Name: "msetnx", Arity: -3, Keys: everyOtherKey, ExistenceOnly: always, Run: msetnx, Event: keyevent.Set},
		writer("append", 3, firstKey, appendValue),
		writer("setrange", 4, firstKey, setrange),
		incrementCommand("incr", 2, +1),
		incrementCommand("incrby", 3, +1),
		incrementCommand("decr", 2, -1),
		incrementCommand("decrby", 3, -1),
		writer("incrbyfloat", 3, firstKey, incrbyfloat),
		bitfieldCommand("bitfield", false),
		bitfieldCommand("bitfield_ro", true),
		writer("setbit", 4, firstKey, setbit),
		reader("getbit", 3, firstKey, getbit),
		reader("bitcount", -2, firstKey, bitcount),
		reader("bitpos", -3, firstKey, bitpos),
		sending(keyevent.Set, writer("bitop", -4, keysAfterOperator, bitop)),
	}
}

// GET key
func get(c *executor.Call) resp.Reply { return c.Items[0].Reply() }

func getFromReads(results []kv.OpResult) resp.Reply { return valueRead(results[0]) }

// MGET key [key ...]
func mget(c *executor.Call) resp.Reply {
	values := make([]resp.Reply, len(c.Items))
	for i, it := range c.Items {
		if it.IsString() {
			c.Reserve(it.Len())
			values[i] = it.Reply()
		}
	}
	return values
}

func mgetFromReads(results []kv.OpResult) resp.Reply {
	values := make([]resp.Reply, len(results))
	for i, result := range results {
		value := valueRead(result)
		switch value.(type) {
		case string:
			values[i] = value
		case resp.Failure, executor.NeedsPages:
			return value
		}
	}
	return values
}

// STRLEN key
func strlen(c *executor.Call) resp.Reply { return int64(c.Items[0].Len()) }

// GETRANGE|SUBSTR key start end
//
// getrange returns the bytes from one offset to another, inclusive. A negative offset counts from the end.
func getrange(c *executor.Call) resp.Reply {
	first, last := integerArg(c.Args[2]), integerArg(c.Args[3])

	value := c.Items[0].Peek()
	start, end := stringRange(first, last, int64(len(value)))
	return c.Hold(value[start:end])
}

// stringRange converts the inclusive offsets of GETRANGE or BITCOUNT to a half-open range within length.
func stringRange(first, last, length int64) (start, end int64) {
	resolve := func(offset int64) int64 {
		if offset < 0 {
			return max(0, offset+length)
		}
		return offset
	}
	start, end = resolve(first), min(resolve(last), length-1)
	if start > end || (first < 0 && last < first) {
		return 0, 0
	}
	return start, end + 1
}

// APPEND key value
func appendValue(c *executor.Call) resp.Reply {
	it := c.Items[0]
	return int64(c.Overwrite(it, it.Len(), c.Args[2]))
}

// SETRANGE key offset value
func setrange(c *executor.Call) resp.Reply {
	const maxRedisValue = 512 << 20

	it, text := c.Items[0], c.Args[3]
	offset := integerArg(c.Args[2])
	executor.Check(offset >= 0, "ERR offset is out of range")
	executor.Check(it.IsString(), resp.ReplyWrongType)
	if text == "" {
		return int64(it.Len())
	}

	executor.Check(offset <= maxRedisValue-int64(len(text)), "ERR string exceeds maximum allowed size (proto-max-bulk-len)")
	return int64(c.Overwrite(it, int(offset), text))
}

// GETDEL key
func getdel(c *executor.Call) resp.Reply {
	it := c.Items[0]
	value := it.Reply()
	it.Discard()
	return value
}

// GETEX key [EX seconds|PX milliseconds|EXAT unix-seconds|PXAT unix-milliseconds|PERSIST]
func getex(c *executor.Call) resp.Reply {
	o := parseOptions(c.Args[2:], "PERSIST")
	it := c.Items[0]
	if !it.Exists {
		return nil
	}

	value := it.Reply()
	switch {
	case o.persist:
		it.Persist()
		c.Notify(0, keyevent.Persist)
	case o.hasExpiry:
		it.Expire(o.unit.parsePositiveExpiry("getex", o.expiryArg, c.Now()))
		c.Notify(0, keyevent.Expire)
	}
	return value
}

// options holds the options of SET and GETEX.
type options struct {
	ifAbsent, ifExists bool // NX and XX
	returnsOld         bool // GET
	keepTTL, persist   bool
	hasExpiry          bool // EX, PX, EXAT or PXAT
	unit               timeUnit
	expiryArg          string // their argument
}

// parseOptions parses an expiry and the allowed flags.
func parseOptions(args words, allowed ...string) (o options) {
	for len(args) > 0 {
		word := keyword(args.next())
		if unit, isExpiry := parseTimeUnit(word); isExpiry {
			executor.Check(!o.hasExpiry || unit == o.unit, resp.ReplySyntaxError)
			o.hasExpiry = true
			o.unit = unit
			o.expiryArg = args.next()
			continue
		}

		executor.Check(slices.Contains(allowed, word), resp.ReplySyntaxError)
		o.ifAbsent = o.ifAbsent || word == "NX"
		o.ifExists = o.ifExists || word == "XX"
		o.returnsOld = o.returnsOld || word == "GET"
		o.keepTTL = o.keepTTL || word == "KEEPTTL"
		o.persist = o.persist || word == "PERSIST"
	}

	executor.Check(!o.ifAbsent || !o.ifExists, resp.ReplySyntaxError)
	executor.Check(!o.hasExpiry || (!o.keepTTL && !o.persist), resp.ReplySyntaxError)
	return o
}

// setRequest is a parsed SET, or one of its older variants.
type setRequest struct {
	options
	value          string
	expiry         executor.Expiry // if hasExpiry, a TTL of 0 means that the time has passed
	returnsApplied bool            // reply with 1 or 0, as SETNX does
}

// setParser parses a command's arguments.
type setParser func(args []string, now time.Time) setRequest

// SET key value [NX|XX] [GET] [EX seconds|PX milliseconds|EXAT unix-seconds|PXAT unix-milliseconds|KEEPTTL]
func parseSet(args []string, now time.Time) (r setRequest) {
	r.value = args[2]
	r.options = parseOptions(args[3:], "NX", "XX", "GET", "KEEPTTL")
	if r.hasExpiry {
		r.expiry = r.unit.parsePositiveExpiry("set", r.expiryArg, now)
	}
	return r
}

// SETEX key seconds value
// PSETEX key milliseconds value
func parseSetWithTTL(name string, unit timeUnit) setParser {
	return func(args []string, now time.Time) setRequest {
		expiry := unit.parsePositiveExpiry(name, args[2], now)
		return setRequest{hasExpiry: true, value: args[3], expiry: expiry}
	}
}

// SETNX key value
func parseSetnx(args []string, _ time.Time) setRequest {
	return setRequest{ifAbsent: true, value: args[2], returnsApplied: true}
}

// GETSET key value
func parseGetset(args []string, _ time.Time) setRequest {
	return setRequest{returnsOld: true, value: args[2]}
}

func setCommand(name string, arity int, parse setParser) executor.Command {
	run := func(c *executor.Call) resp.Reply {
		r := parse(c.Args, c.Now())
		if !r.ifAbsent && !r.ifExists {
			r.value = c.AdmitString(0, r.value)
			if !r.returnsOld && !r.keepTTL {
				c.Items[0].IgnoreStored()
			}
		}

		c.Notify(0, keyevent.Set)
		if r.hasExpiry {
			c.Notify(0, keyevent.Expire)
		}
		return r.run(c.Items[0])
	}

	native := func(args, keys []string) *executor.Translation {
		r := parse(args, time.Now())
		if r.returnsOld || (r.hasExpiry && r.expiry.TTL == 0) {
			return nil
		}
		return r.translate(keys[0])
	}

	existenceOnly := func(args []string) bool { return !parse(args, time.Now()).returnsOld }
	return executor.Command{
		Name: name, Arity: arity, Keys: firstKey, ExistenceOnly: existenceOnly, Run: run, Native: native, MayEvict: true,
	}
}

func (r setRequest) run(it *executor.Item) resp.Reply {
	var old resp.Reply
	if r.returnsOld {
		old = it.Reply()
	}

	applies := (!r.ifAbsent || !it.Exists) && (!r.ifExists || it.Exists)
	switch {
	case applies && r.keepTTL:
		it.Store(r.value)
	case applies:
		it.Replace(r.value)
		if r.hasExpiry {
			it.Expire(r.expiry)
		}
	}

	if r.returnsOld {
		return old
	}
	return r.reply(applies)
}

func (r setRequest) translate(key string) *executor.Translation {
	create := r.expiry.Put(key, collection.EncodeString(key, r.value))
	if r.hasExpiry {
		create.SetEvents(executor.Events(keyevent.Set, keyevent.Expire))
	}
	update := create
	update.KeepLease = r.keepTTL

	op := create
	switch {
	case r.ifAbsent:
		op = executor.ConditionalOp(kv.Absent(key), create)
	case r.ifExists:
		op = executor.ConditionalOp(kv.Exists(key), update)
	case r.keepTTL:
		op = executor.ConditionalOp(kv.Exists(key), update)
		op.Txn.Else = []kv.Op{create}
	}

	return &executor.Translation{Ops: []kv.Op{op}, Reply: func(results []kv.OpResult) resp.Reply {
		isConditional := r.ifAbsent || r.ifExists
		return r.reply(!isConditional || results[0].Txn.Succeeded)
	}}
}

func (r setRequest) reply(applied bool) resp.Reply {
	switch {
	case r.returnsApplied:
		return resp.BoolReply(applied)
	case applied:
		return resp.ReplyOK
	}
	return nil
}

// hasPairs reports whether the arguments of MSET or MSETNX include a value for each key.
func hasPairs(args []string) bool { return len(args)%2 == 1 }

// MSET key value [key value ...]
func mset(c *executor.Call) resp.Reply {
	checkArity(c, hasPairs(c.Args))
	for i, it := range c.Items {
		it.Replace(c.AdmitString(i, c.Args[2*i+2]))
	}
	return resp.ReplyOK
}

func nativeMset(args, keys []string) *executor.Translation {
	if !hasPairs(args) {
		return nil
	}
	t := &executor.Translation{Reply: func([]kv.OpResult) resp.Reply { return resp.ReplyOK }}
	for i, key := range keys {
		t.Ops = append(t.Ops, executor.PutOp(key, collection.EncodeString(key, args[2*i+2]), 0))
	}
	return t
}

// MSETNX key value [key value ...]
func msetnx(c *executor.Call) resp.Reply {
	checkArity(c, hasPairs(c.Args))
	if slices.ContainsFunc(c.Items, func(it *executor.Item) bool { return it.Exists }) {
		return int64(0)
	}

	for i, it := range c.Items {
		it.Replace(c.Args[2*i+2])
	}
	return int64(1)
}

// INCR|DECR key
// INCRBY|DECRBY key amount
//
// incrementCommand returns a command that adds its argument, or 1 if it takes none, multiplied by sign.
func incrementCommand(name string, arity int, sign int64) executor.Command {
	run := func(c *executor.Call) resp.Reply {
		delta := parseDelta(c.Args, sign)
		return increment(c.Items[0], delta)
	}

	native := func(args, keys []string) *executor.Translation {
		delta := strconv.FormatInt(parseDelta(args, sign), 10)
		op := kv.Op{Kind: kv.OpPut, Key: keys[0], Increment: true, Value: delta}
		op.SetEvents(executor.Events(keyevent.IncrBy))

		return &executor.Translation{
			Ops:   []kv.Op{op},
			Reply: func(results []kv.OpResult) resp.Reply { return results[0].Number },
		}
	}
	return executor.Command{Name: name, Arity: arity, Keys: firstKey, Run: run, Native: native, Event: keyevent.IncrBy}
}

func parseDelta(args []string, sign int64) int64 {
	if len(args) == 2 {
		return sign
	}

	n := integerArg(args[2])
	executor.Check(sign > 0 || n != math.MinInt64, "ERR decrement would overflow")
	return sign * n
}

func increment(it *executor.Item, delta int64) resp.Reply {
	var current int64
	if it.Exists {
		var ok bool
		current, ok = kv.ParseInteger(it.Value()) // This accepts "007", as a native increment does.
		executor.Check(ok, resp.ReplyNotInteger)
	}

	sum := addIntegers(current, delta)
	it.Store(strconv.FormatInt(sum, 10))
	return sum
}

func addIntegers(current, delta int64) int64 {
	sum := current + delta
	executor.Check((sum < current) == (delta < 0), "ERR increment or decrement would overflow")
	return sum
}

// INCRBYFLOAT key increment
func incrbyfloat(c *executor.Call) resp.Reply {
	it := c.Items[0]
	current := "0"
	if it.Exists {
		current = it.Value()
	}

	sum := addFloats(c, longDoubleArg(c, current, replyNotFloat), longDoubleArg(c, c.Args[2], replyNotFloat))
	it.Store(sum)
	return sum
}

// valueRead returns the reply for a read of one key.
func valueRead(result kv.OpResult) resp.Reply {
	if len(result.Entries) == 0 {
		return nil
	}

	entry := result.Entries[0]
	switch value, err := collection.Decode(entry.Key, entry.Value); {
	case err != nil:
		return executor.DecodeFailure(entry.Key, err)
	case value.Type() != collection.TypeString:
		return resp.ReplyWrongType
	case value.Collection != nil:
		return executor.NeedsPages{}
	default:
		return value.Text
	}
}
