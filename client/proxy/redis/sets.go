package redis

import "understudy.example/client/proxy/redis/collection"

func setCommands() []command {
	return []command{
		writer("sadd", -3, firstKey, func(c *call) reply { return addMembers(c.openSet(0), c.args[2:]) }),
		writer("srem", -3, firstKey, func(c *call) reply { return deleteFields(c.openSet(0), c.args[2:]) }),
		writer("smove", 4, firstTwoKeys, smove),
		writer("spop", -2, firstKey, spop),
		reader("scard", 2, firstKey, length(collection.TypeSet)),
		reader("sismember", 3, firstKey, func(c *call) reply { return haveFields(c.openSet(0), c.args[2:])[0] }),
		reader("smismember", -3, firstKey, func(c *call) reply { return haveFields(c.openSet(0), c.args[2:]) }),
		reader("smembers", 2, firstKey, func(c *call) reply { return setReply(allFields(c, c.openSet(0), onlyNames)) }),
		reader("srandmember", -2, firstKey, srandmember),
		reader("sscan", -3, firstKey, func(c *call) reply { return scanFields(c, collection.TypeSet, onlyNames) }),
		reader("sunion", -2, allKeys, union.ofSets),
		reader("sinter", -2, allKeys, intersection.ofSets),
		reader("sdiff", -2, allKeys, difference.ofSets),
		writer("sunionstore", -3, allKeys, union.storeSet),
		writer("sinterstore", -3, allKeys, intersection.storeSet),
		writer("sdiffstore", -3, allKeys, difference.storeSet),
		reader("sintercard", -3, countedKeys(1), sintercard),
	}
}

func (c *call) openSet(i int) collection.Hash {
	return collection.Hash{Collection: c.open(i, collection.TypeSet)}
}

func addMembers(set collection.Hash, names []string) (added int64) {
	for _, name := range set.Each(names) {
		checkElement(name)
		added += boolReply(set.Set(name, ""))
	}
	return added
}

func smove(c *call) reply {
	if !c.items[0].exists {
		return int64(0)
	}

	source, destination := c.openSet(0), c.openSet(1)
	_, found := source.Get(c.args[3])
	if found && source != destination {
		source.Delete(c.args[3])
		destination.Set(c.args[3], "")
	}
	return boolReply(found)
}

func spop(c *call) reply {
	count, hasCount := optionalCount(c.args)
	set := c.openSet(0)

	names := fieldNames(randomFields(c, set, count, onlyNames))
	if deleteFields(set, names) > 0 {
		c.notePop(0, func(c *call) { addMembers(c.openSet(0), names) })
	}

	if hasCount {
		return setReply(stringReplies(names))
	}
	return firstOrNil(stringReplies(names))
}

func fieldNames(fields []collection.Field) []string {
	names := make([]string, len(fields))
	for i, f := range fields {
		names[i] = f.Name
	}
	return names
}

func srandmember(c *call) reply {
	check(len(c.args) <= 3, replySyntaxError)
	s := parseSample(c.args, "")
	return s.reply(onlyNames.replies(randomFields(c, c.openSet(0), s.count, onlyNames)))
}

// combineSets applies o to the keys from the given index on.
func (o setOperation) combineSets(c *call, first int) []string {
	var operands []operand
	for i := first; i < len(c.items); i++ {
		operands = append(operands, operand{Collection: c.open(i, collection.TypeSet), weight: 1})
	}

	var fields []collection.Field
	for i, m := range o.apply(c, operands, addScores) {
		fields = append(fields, collection.Field{Name: m.Name, Sequence: uint64(i)})
	}
	sortFields(collection.TypeSet, fields)
	return fieldNames(fields)
}

func (o setOperation) ofSets(c *call) reply { return setReply(stringReplies(o.combineSets(c, 0))) }

func (o setOperation) storeSet(c *call) reply {
	names := o.combineSets(c, 1)
	return addMembers(collection.Hash{Collection: c.recreate(0, collection.TypeSet)}, names)
}

func sintercard(c *call) reply {
	keys := integerAtLeast(c.args[1], 1, replyNoKeys)
	check(keys <= int64(len(c.args)-2), "ERR Number of keys can't be greater than number of args")

	limit := parseCardinalityLimit(c.args[2+keys:])
	return min(limit, int64(len(intersection.combineSets(c, 0))))
}
