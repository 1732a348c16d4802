package commands

import (
	"slices"
	"strconv"

	"understudy.example/pkg/redis/collection"
	"understudy.example/pkg/redis/executor"
	"understudy.example/pkg/redis/keyevent"
	"understudy.example/pkg/redis/resp"
)

func hashCommands() []executor.Command {
	return []executor.Command{
		{Name: "hset", Arity: -4, Keys: firstKey, Run: hset, MayEvict: true, Event: keyevent.HSet},
		{Name: "hmset", Arity: -4, Keys: firstKey, Run: hmset, MayEvict: true, Event: keyevent.HSet},
		sending(keyevent.HSet, writer("hsetnx", 4, firstKey, hsetnx)),
		// HDEL key field [field ...]
		writer("hdel", -3, firstKey, func(c *executor.Call) resp.Reply { return deleteFields(c.OpenHash(), c.Args[2:]) }),
		writer("hincrby", 4, firstKey, hincrby),
		writer("hincrbyfloat", 4, firstKey, hincrbyfloat),
		// HGET key field
		reader("hget", 3, firstKey, func(c *executor.Call) resp.Reply { return fieldValues(c)[0] }),
		// HMGET key field [field ...]
		reader("hmget", -3, firstKey, func(c *executor.Call) resp.Reply { return fieldValues(c) }),
		// HEXISTS key field
		reader("hexists", 3, firstKey, func(c *executor.Call) resp.Reply { return haveFields(c.OpenHash(), c.Args[2:])[0] }),
		reader("hstrlen", 3, firstKey, hstrlen),
		reader("hlen", 2, firstKey, length(collection.TypeHash)),
		reader("hgetall", 2, firstKey, hgetall),
		// HKEYS key
		reader("hkeys", 2, firstKey, func(c *executor.Call) resp.Reply { return allFields(c, c.OpenHash(), onlyNames) }),
		// HVALS key
		reader("hvals", 2, firstKey, func(c *executor.Call) resp.Reply { return allFields(c, c.OpenHash(), onlyValues) }),
		reader("hrandfield", -2, firstKey, hrandfield),
		reader("hscan", -3, firstKey, hscan),
	}
}

func setField(c *executor.Call, h collection.Hash, name, value string) (isNew bool) {
	if len(name) > collection.MaxLargeFieldName {
		executor.CheckFitsPage(name, value)
	}
	c.CheckElement(name, value)
	return h.Set(name, value)
}

// HSET key field value [field value ...]
func hset(c *executor.Call) resp.Reply {
	checkArity(c, len(c.Args)%2 == 0)

	h := c.OpenHash()
	var added int64
	for i, name := range h.Each(everyOtherKey(c.Args[1:])) {
		added += resp.BoolReply(setField(c, h, name, c.AdmitField(name, c.Args[2*i+3])))
	}
	return added
}

// HMSET key field value [field value ...]
func hmset(c *executor.Call) resp.Reply {
	hset(c)
	return resp.ReplyOK
}

// HSETNX key field value
func hsetnx(c *executor.Call) resp.Reply {
	h := c.OpenHash()
	return resp.BoolReply(!h.Has(c.Args[2]) && setField(c, h, c.Args[2], c.Args[3]))
}

func deleteFields(h collection.Hash, names []string) (deleted int64) {
	for _, name := range h.Each(names) {
		deleted += resp.BoolReply(h.Delete(name))
	}
	return deleted
}

// numberIn returns a field's value, or "0" if it is missing.
func numberIn(h collection.Hash, name string) string {
	if value, found := h.Get(name); found {
		return value
	}
	return "0"
}

// HINCRBY key field increment
func hincrby(c *executor.Call) resp.Reply {
	delta := integerArg(c.Args[3])
	h := c.OpenHash()
	current, ok := resp.ParseInteger(numberIn(h, c.Args[2]))
	executor.Check(ok, "ERR hash value is not an integer")

	sum := addIntegers(current, delta)
	setField(c, h, c.Args[2], strconv.FormatInt(sum, 10))
	return sum
}

// HINCRBYFLOAT key field increment
func hincrbyfloat(c *executor.Call) resp.Reply {
	delta := longDoubleArg(c, c.Args[3], replyNotFloat)
	executor.Check(!delta.IsInf(), "ERR value is NaN or Infinity")

	h := c.OpenHash()
	sum := addFloats(c, longDoubleArg(c, numberIn(h, c.Args[2]), "ERR hash value is not a float"), delta)
	setField(c, h, c.Args[2], sum)
	return sum
}

func fieldValues(c *executor.Call) []resp.Reply {
	h := c.OpenHash()
	values := make([]resp.Reply, len(c.Args)-2)
	for i, name := range h.Each(c.Args[2:]) {
		if value, found := h.Get(name); found {
			values[i] = c.Hold(value)
		}
	}
	return values
}

func haveFields(h collection.Hash, names []string) []resp.Reply {
	replies := make([]resp.Reply, len(names))
	for i, name := range h.Each(names) {
		replies[i] = resp.BoolReply(h.Has(name))
	}
	return replies
}

// HSTRLEN key field
func hstrlen(c *executor.Call) resp.Reply {
	value, _ := c.OpenHash().Get(c.Args[2])
	return int64(len(value))
}

// fieldParts selects what a reply includes of each field.
type fieldParts struct{ names, values bool }

var (
	onlyNames      = fieldParts{names: true}
	onlyValues     = fieldParts{values: true}
	namesAndValues = fieldParts{names: true, values: true}
)

// hold is like [executor.Call.Hold] for the selected parts of f.
func (p fieldParts) hold(c *executor.Call, f collection.Field) collection.Field {
	held := collection.Field{Sequence: f.Sequence}
	if p.names {
		held.Name = c.Hold(f.Name)
	}
	if p.values {
		held.Value = c.Hold(f.Value)
	}
	return held
}

func (p fieldParts) replies(fields []collection.Field) []resp.Reply {
	replies := make([]resp.Reply, 0, len(fields)*int(resp.BoolReply(p.names)+resp.BoolReply(p.values)))
	for _, f := range fields {
		if p.names {
			replies = append(replies, f.Name)
		}
		if p.values {
			replies = append(replies, f.Value)
		}
	}
	return replies
}

func allFields(c *executor.Call, h collection.Hash, parts fieldParts) []resp.Reply {
	return parts.replies(holdFields(c, h, parts))
}

// holdFields returns all fields, in the order of [sortFields].
func holdFields(c *executor.Call, h collection.Hash, parts fieldParts) []collection.Field {
	scan := h.Names
	if parts.values {
		scan = h.Range
	}

	fields := make([]collection.Field, 0, c.Capacity(h.Len()))
	for f := range scan(h.Whole()) {
		fields = append(fields, parts.hold(c, f))
	}
	sortFields(c, h.Type(), fields)
	return fields
}

// sortFields orders fields by their creation, and a set of integers by value. Redis does that only for small collections,
// and does not promise it, but applications rely on it: Traefik reads the reply to HGETALL by position.
func sortFields(c *executor.Call, t collection.Type, fields []collection.Field) {
	c.Spend(sortSteps(len(fields)))
	if t == collection.TypeSet && areIntegers(fields, func(f collection.Field) string { return f.Name }) {
		collection.SortByWeight(fields, func(f collection.Field) uint64 { return integerWeight(f.Name) })
	} else {
		collection.SortByWeight(fields, func(f collection.Field) uint64 { return f.Sequence })
	}
}

func areIntegers[T any](items []T, nameOf func(T) string) bool {
	return !slices.ContainsFunc(items, func(item T) bool {
		_, isInteger := resp.ParseInteger(nameOf(item))
		return !isInteger
	})
}

// integerWeight maps integers to weights that are ordered alike.
func integerWeight(text string) uint64 { return uint64(integerArg(text)) + 1<<63 }

// HRANDFIELD key [count [WITHVALUES]]
func hrandfield(c *executor.Call) resp.Reply {
	s := parseSample(c.Args, "WITHVALUES")
	parts := fieldParts{names: true, values: s.hasPairs}
	return s.reply(parts.replies(randomFields(c, c.OpenHash(), s.count, parts)))
}

func randomFields(c *executor.Call, h collection.Hash, count int64, parts fieldParts) (fields []collection.Field) {
	for _, rank := range h.EachRank(randomRanks(c, count, h.Len())) {
		fields = append(fields, parts.hold(c, h.At(rank)))
	}
	return fields
}

func scanFields(c *executor.Call, t collection.Type, parts fieldParts) resp.Reply {
	s := parseElementScan(c, t)
	fields, next := collection.Hash{Collection: s.collection}.Scan(s.cursor, s.count)
	sortFields(c, t, fields)

	var matches []collection.Field
	for _, f := range fields {
		if s.matches(f.Name) {
			matches = append(matches, parts.hold(c, f))
		}
	}
	return scanReply(next, parts.replies(matches))
}

// HGETALL key
func hgetall(c *executor.Call) resp.Reply {
	return resp.MapReply(allFields(c, c.OpenHash(), namesAndValues))
}

// HSCAN key cursor [MATCH pattern] [COUNT count]
func hscan(c *executor.Call) resp.Reply {
	return scanFields(c, collection.TypeHash, namesAndValues)
}
