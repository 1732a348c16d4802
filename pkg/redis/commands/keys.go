package commands

import (
	"cmp"
	"math"
	"time"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/redis/ascii"
	"understudy.example/pkg/redis/executor"
	"understudy.example/pkg/redis/keyevent"
	"understudy.example/pkg/redis/resp"
)

// This file implements the commands that delete, rename and inspect keys, and set their TTL.

func keyCommands() []executor.Command {
	return []executor.Command{
		{Name: "del", Arity: -2, Keys: allKeys, ExistenceOnly: always, Run: del, Native: nativeDel, OnlyDeletes: true},
		{Name: "unlink", Arity: -2, Keys: allKeys, ExistenceOnly: always, Run: del, Native: nativeDel, OnlyDeletes: true},
		{
			Name: "exists", Arity: -2, Keys: allKeys, ExistenceOnly: always, Run: exists, Native: nativeExists,
			FromReads: countFound, ReadOnly: true,
		},
		{Name: "touch", Arity: -2, Keys: allKeys, ExistenceOnly: always, Run: exists, ReadOnly: true},
		reader("type", 2, firstKey, typeOf),
		writer("rename", 3, allKeys, rename),
		writer("renamenx", 3, allKeys, renamenx),
		expireCommand("expire", inSeconds),
		expireCommand("pexpire", inMilliseconds),
		expireCommand("expireat", atSecond),
		expireCommand("pexpireat", atMillisecond),
		ttlCommand("ttl", inSeconds),
		ttlCommand("pttl", inMilliseconds),
		ttlCommand("expiretime", atSecond),
		ttlCommand("pexpiretime", atMillisecond),
		writer("persist", 2, firstKey, persist),
	}
}

// DEL|UNLINK key [key ...]
func del(c *executor.Call) resp.Reply {
	var deleted int64
	for _, it := range c.Items {
		deleted += resp.BoolReply(it.Exists)
		it.Discard()
	}
	return deleted
}

func nativeDel(_, keys []string) *executor.Translation {
	return &executor.Translation{
		Ops: executor.OpsFor(kv.OpDelete, keys),
		Reply: func(results []kv.OpResult) resp.Reply {
			var deleted int64
			for _, result := range results {
				deleted += int64(result.Count)
			}
			return deleted
		},
	}
}

// EXISTS|TOUCH key [key ...]
func exists(c *executor.Call) resp.Reply {
	var found int64
	for _, it := range c.Items {
		found += resp.BoolReply(it.Exists)
	}
	return found
}

// nativeExists uses conditions, because a read would also return the values.
func nativeExists(_, keys []string) *executor.Translation {
	t := &executor.Translation{Reply: countSucceeded}
	for _, key := range keys {
		t.Ops = append(t.Ops, executor.ConditionalOp(kv.Exists(key)))
	}
	return t
}

// TYPE key
func typeOf(c *executor.Call) resp.Reply {
	if c.Items[0].Exists {
		return resp.Status(c.Items[0].Type().String())
	}
	return resp.Status("none")
}

const replyNoSuchKey = resp.ErrorReply("ERR no such key")

// RENAME key newkey
func rename(c *executor.Call) resp.Reply {
	from, to := c.Items[0], c.Items[1]
	executor.Check(from.Exists, replyNoSuchKey)

	if from != to {
		to.Discard()
		to.StoreContents(from.Contents())
		to.SetExpiry(from.Expiry())
		from.Remove()
		c.Notify(0, keyevent.RenameFrom)
		c.Notify(1, keyevent.RenameTo)
	}
	return resp.ReplyOK
}

// RENAMENX key newkey
func renamenx(c *executor.Call) resp.Reply {
	executor.Check(c.Items[0].Exists, replyNoSuchKey)
	if c.Items[1].Exists {
		return int64(0)
	}
	rename(c)
	return int64(1)
}

// PERSIST key
func persist(c *executor.Call) resp.Reply {
	it := c.Items[0]
	hadTTL := it.TTL() != 0
	it.Persist()
	return resp.BoolReply(hadTTL)
}

// timeUnit is the form in which a command takes or reports an expiry.
type timeUnit struct {
	milliseconds int64 // per unit
	isAbsolute   bool  // the number is a Unix time instead of a TTL
}

var (
	inSeconds      = timeUnit{milliseconds: 1000}
	inMilliseconds = timeUnit{milliseconds: 1}
	atSecond       = timeUnit{milliseconds: 1000, isAbsolute: true}
	atMillisecond  = timeUnit{milliseconds: 1, isAbsolute: true}
)

// parseTimeUnit parses an upper-case option of SET or GETEX.
func parseTimeUnit(option string) (_ timeUnit, ok bool) {
	switch option {
	case "EX":
		return inSeconds, true
	case "PX":
		return inMilliseconds, true
	case "EXAT":
		return atSecond, true
	case "PXAT":
		return atMillisecond, true
	}
	return timeUnit{}, false
}

// parseExpiry parses the argument of the named command. The TTL is 0 if the time has passed, and at most [kv.MaxTTL]. Like
// Redis, it rejects a time whose milliseconds overflow.
func (u timeUnit) parseExpiry(name, text string, now time.Time) (e executor.Expiry) {
	n := integerArg(text)
	if n > math.MaxInt64/u.milliseconds || n < math.MinInt64/u.milliseconds {
		executor.Raise(invalidExpiry(name))
	}

	e.TTL = max(0, n*u.milliseconds)
	if u.isAbsolute {
		e.UnixMilli = e.TTL
		e.TTL = max(0, e.UnixMilli-now.UnixMilli())
	} else if e.TTL > math.MaxInt64-now.UnixMilli() {
		executor.Raise(invalidExpiry(name))
	}

	if longest := kv.MaxTTL.Milliseconds(); e.TTL > longest {
		return executor.Expiry{TTL: longest}
	}
	return e
}

// parsePositiveExpiry is like [timeUnit.parseExpiry], but also rejects a number that is not positive.
func (u timeUnit) parsePositiveExpiry(name, text string, now time.Time) executor.Expiry {
	if integerArg(text) <= 0 {
		executor.Raise(invalidExpiry(name))
	}
	return u.parseExpiry(name, text, now)
}

func invalidExpiry(name string) resp.ErrorReply {
	return resp.Errorf("invalid expire time in '%s' command", name)
}

// EXPIRE key seconds [NX|XX] [GT|LT]
// PEXPIRE key milliseconds [NX|XX] [GT|LT]
// EXPIREAT key unix-seconds [NX|XX] [GT|LT]
// PEXPIREAT key unix-milliseconds [NX|XX] [GT|LT]
func expireCommand(name string, unit timeUnit) executor.Command {
	run := func(c *executor.Call) resp.Reply {
		condition := parseExpireCondition(c.Args[3:])
		expiry := unit.parseExpiry(name, c.Args[2], c.Now())

		it := c.Items[0]
		applies := it.Exists && condition.holds(it.TTL(), expiry.TTL)
		if applies {
			it.Expire(expiry)
		}
		return resp.BoolReply(applies)
	}

	native := func(args, keys []string) *executor.Translation {
		expiry := unit.parseExpiry(name, args[2], time.Now())
		if expiry.TTL == 0 || len(args) > 3 {
			return nil
		}

		touch := expiry.Touch(keys[0])
		touch.SetEvents(executor.Events(keyevent.Expire))
		return &executor.Translation{Ops: []kv.Op{executor.ConditionalOp(kv.Exists(keys[0]), touch)}, Reply: countSucceeded}
	}

	hasNoCondition := func(args []string) bool { return len(args) == 3 }
	return executor.Command{
		Name: name, Arity: -3, Keys: firstKey, ExistenceOnly: hasNoCondition, Run: run, Native: native, Event: keyevent.Expire,
	}
}

// expireCondition holds the options of EXPIRE.
type expireCondition struct {
	ifPermanent, ifExpiring bool // NX and XX
	ifLater, ifEarlier      bool // GT and LT
}

func parseExpireCondition(args words) (c expireCondition) {
	args.flags(flag{"NX", &c.ifPermanent}, flag{"XX", &c.ifExpiring}, flag{"GT", &c.ifLater}, flag{"LT", &c.ifEarlier})
	if len(args) > 0 {
		executor.Raise(resp.Errorf("Unsupported option %.64s", args[0]))
	}

	executor.Check(!c.ifPermanent || (!c.ifExpiring && !c.ifLater && !c.ifEarlier),
		"ERR NX and XX, GT or LT options at the same time are not compatible")
	executor.Check(!c.ifLater || !c.ifEarlier, "ERR GT and LT options at the same time are not compatible")
	return c
}

// holds reports whether a key's current TTL, which is 0 if it is permanent, may be replaced with ttl.
func (c expireCondition) holds(current, ttl int64) bool {
	if current == 0 {
		return !c.ifExpiring && !c.ifLater
	}
	return !c.ifPermanent && (!c.ifLater || ttl > current) && (!c.ifEarlier || ttl < current)
}

// TTL|PTTL|EXPIRETIME|PEXPIRETIME key
func ttlCommand(name string, unit timeUnit) executor.Command {
	const (
		replyMissing   = int64(-2)
		replyPermanent = int64(-1)
	)

	run := func(c *executor.Call) resp.Reply {
		it := c.Items[0]
		switch {
		case !it.Exists:
			return replyMissing
		case it.TTL() == 0:
			return replyPermanent
		}

		milliseconds := it.TTL()
		if unit.isAbsolute {
			milliseconds = cmp.Or(it.Expiry().UnixMilli, milliseconds+c.Now().UnixMilli())
		}
		return (milliseconds + unit.milliseconds/2) / unit.milliseconds
	}
	return executor.Command{Name: name, Arity: 2, Keys: firstKey, Run: run, ReadOnly: true, ReadsClock: unit.isAbsolute}
}

func countFound(results []kv.OpResult) resp.Reply {
	var count int64
	for _, result := range results {
		count += int64(len(result.Entries))
	}
	return count
}

// countSucceeded returns how many conditional operations found their condition true.
func countSucceeded(results []kv.OpResult) resp.Reply {
	var count int64
	for _, result := range results {
		count += resp.BoolReply(result.Txn.Succeeded)
	}
	return count
}

func always([]string) bool { return true }

func memoryKeys(args []string) []string {
	if len(args) > 2 && ascii.EqualFold(args[1], "USAGE") {
		return args[2:3]
	}
	return nil
}

// MEMORY USAGE key [SAMPLES count]
//
// A collection knows its size, so every value of SAMPLES covers all elements.
func memoryUsage(c *executor.Call) resp.Reply {
	if len(c.Items) == 0 {
		executor.Raise(RejectSubcommand(c.Args, "USAGE"))
	}
	for options := words(c.Args[3:]); len(options) > 0; {
		options.expect("SAMPLES")
		executor.Check(integerArg(options.next()) >= 0, resp.ReplySyntaxError)
	}

	it := c.Items[0]
	if !it.Exists {
		return nil
	}

	value := it.Contents()
	if value.Collection != nil {
		return int64(kv.EntryCost+len(it.Key)) + value.Collection.Bytes()
	}
	return int64(kv.EntryCost + len(it.Key) + len(value.Text))
}
