package commands

import (
	"understudy.example/pkg/redis/collection"
	"understudy.example/pkg/redis/executor"
	"understudy.example/pkg/redis/keyevent"
	"understudy.example/pkg/redis/resp"
)

func setCommands() []executor.Command {
	return []executor.Command{
		// SADD key member [member ...]
		writer("sadd", -3, firstKey, func(c *executor.Call) resp.Reply { return addMembers(c.OpenSet(0), c.Args[2:]) }),
		// SREM key member [member ...]
		writer("srem", -3, firstKey, func(c *executor.Call) resp.Reply { return deleteFields(c.OpenSet(0), c.Args[2:]) }),
		writer("smove", 4, firstTwoKeys, smove),
		writer("spop", -2, firstKey, spop),
		reader("scard", 2, firstKey, length(collection.TypeSet)),
		// SISMEMBER key member
		reader("sismember", 3, firstKey, func(c *executor.Call) resp.Reply { return haveFields(c.OpenSet(0), c.Args[2:])[0] }),
		// SMISMEMBER key member [member ...]
		reader("smismember", -3, firstKey, func(c *executor.Call) resp.Reply { return haveFields(c.OpenSet(0), c.Args[2:]) }),
		reader("smembers", 2, firstKey, smembers),
		reader("srandmember", -2, firstKey, srandmember),
		// SSCAN key cursor [MATCH pattern] [COUNT count]
		reader("sscan", -3, firstKey, func(c *executor.Call) resp.Reply { return scanFields(c, collection.TypeSet, onlyNames) }),
		reader("sunion", -2, allKeys, union.ofSets),
		reader("sinter", -2, allKeys, intersection.ofSets),
		reader("sdiff", -2, allKeys, difference.ofSets),
		writer("sunionstore", -3, allKeys, union.storeSet),
		writer("sinterstore", -3, allKeys, intersection.storeSet),
		writer("sdiffstore", -3, allKeys, difference.storeSet),
		reader("sintercard", -3, countedKeys(1), sintercard),
	}
}

func addMembers(set collection.Hash, names []string) (added int64) {
	for _, name := range set.Each(names) {
		executor.CheckFitsPage(name)
		added += resp.BoolReply(set.Set(name, ""))
	}
	return added
}

// SMOVE source destination member
func smove(c *executor.Call) resp.Reply {
	if !c.Items[0].Exists {
		return int64(0)
	}

	source, destination := c.OpenSet(0), c.OpenSet(1)
	_, found := source.Get(c.Args[3])
	if found && source != destination {
		source.Delete(c.Args[3])
		destination.Set(c.Args[3], "")
		c.Notify(0, keyevent.SRem)
		c.Notify(1, keyevent.SAdd)
	}
	return resp.BoolReply(found)
}

// SPOP key [count]
func spop(c *executor.Call) resp.Reply {
	count, hasCount := optionalCount(c.Args)
	set := c.OpenSet(0)

	names := fieldNames(randomFields(c, set, count, onlyNames))
	if deleteFields(set, names) > 0 {
		c.NotePop(0, "sadd", func() []string { return names })
	}

	if hasCount {
		return resp.SetReply(resp.StringReplies(names))
	}
	return firstOrNil(resp.StringReplies(names))
}

func fieldNames(fields []collection.Field) []string {
	names := make([]string, len(fields))
	for i, f := range fields {
		names[i] = f.Name
	}
	return names
}

// SRANDMEMBER key [count]
func srandmember(c *executor.Call) resp.Reply {
	executor.Check(len(c.Args) <= 3, resp.ReplySyntaxError)
	s := parseSample(c.Args, "")
	return s.reply(onlyNames.replies(randomFields(c, c.OpenSet(0), s.count, onlyNames)))
}

// openSets opens the keys from the given index on.
func openSets(c *executor.Call, first int) (operands []operand) {
	for i := first; i < len(c.Items); i++ {
		operands = append(operands, operand{Collection: c.Open(i, collection.TypeSet), weight: 1})
	}
	return operands
}

// combineSets applies o to the keys from the given index on.
func (o setOperation) combineSets(c *executor.Call, first int) []string {
	names := memberNames(o.apply(c, openSets(c, first), addScores))
	if areIntegers(names, func(name string) string { return name }) { // See [sortFields].
		c.Spend(sortSteps(len(names)))
		collection.SortByWeight(names, integerWeight)
	}
	return names
}

// SUNION|SINTER|SDIFF key [key ...]
func (o setOperation) ofSets(c *executor.Call) resp.Reply {
	return resp.SetReply(resp.StringReplies(o.combineSets(c, 0)))
}

// SUNIONSTORE|SINTERSTORE|SDIFFSTORE destination key [key ...]
func (o setOperation) storeSet(c *executor.Call) resp.Reply {
	names := o.combineSets(c, 1)
	collection.Hash{Collection: c.Recreate(0, collection.TypeSet)}.Fill(names)
	return int64(len(names))
}

// SINTERCARD numkeys key [key ...] [LIMIT limit]
func sintercard(c *executor.Call) resp.Reply {
	keys := integerAtLeast(c.Args[1], 1, replyNoKeys)
	executor.Check(keys <= int64(len(c.Args)-2), "ERR Number of keys can't be greater than number of args")

	limit := parseCardinalityLimit(c.Args[2+keys:])
	return countCommon(c, openSets(c, 0), limit)
}

// SMEMBERS key
func smembers(c *executor.Call) resp.Reply {
	return resp.SetReply(allFields(c, c.OpenSet(0), onlyNames))
}
