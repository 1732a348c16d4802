package commands

import (
	"math"
	"math/rand/v2"
	"strconv"

	"understudy.example/pkg/redis/collection"
	"understudy.example/pkg/redis/executor"
	"understudy.example/pkg/redis/resp"
)

// This file has what hashes, sets and sorted sets share in order to return a part of their elements.

// sample holds the arguments of a command such as SRANDMEMBER.
type sample struct {
	count    int64 // if negative, elements may repeat
	hasCount bool
	hasPairs bool // each name is followed by its value or score
}

func parseSample(args []string, pairsOption string) sample {
	if len(args) == 2 {
		return sample{count: 1}
	}

	options := words(args[2:])
	s := sample{count: negatableArg(options.next()), hasCount: true}
	s.hasPairs = options.accept(pairsOption)
	options.expectEnd()
	executor.Check(!s.hasPairs || max(s.count, -s.count) <= math.MaxInt64/2, "ERR value is out of range")
	return s
}

func (s sample) reply(elements []resp.Reply) resp.Reply {
	switch {
	case s.hasPairs:
		return resp.PairsReply(elements)
	case s.hasCount:
		return elements
	}
	return firstOrNil(elements)
}

// randomRanks returns up to count distinct ranks or, if count is negative, that many independent ones.
func randomRanks(c *executor.Call, count int64, length int) (ranks []int) {
	for ; count < 0 && length > 0; count++ {
		c.Reserve(resp.ElementBytes)
		ranks = append(ranks, rand.IntN(length))
	}

	// This is a Fisher-Yates shuffle that stops early, and stores only how far each moved rank is from its place.
	offsets := map[int]int{}
	for i := range atMost(max(count, 0), length) {
		c.Reserve(resp.ElementBytes)
		j := i + rand.IntN(length-i)
		ranks = append(ranks, j+offsets[j])
		offsets[j] = i + offsets[i] - j
	}
	return ranks
}

// maxUnpagedScan is the length up to which a scan returns everything in one step, as in Redis.
const maxUnpagedScan = 128

// elementScan holds the arguments of a command such as HSCAN.
type elementScan struct {
	collection *collection.Collection
	cursor     uint64
	count      int
	matches    func(name string) bool
}

func parseElementScan(c *executor.Call, t collection.Type) elementScan {
	cursor := cursorArg(c.Args[2])
	s := elementScan{collection: c.Open(0, t), cursor: cursor}
	if s.collection.Len() == 0 { // Redis then ignores the options.
		return s
	}

	o := parseScanOptions(c.Args[3:])
	executor.Check(o.typeName == nil, resp.ReplySyntaxError)

	s.matches = c.Matcher(o.pattern)
	s.count = o.count
	if s.collection.Len() <= maxUnpagedScan {
		s.count = maxUnpagedScan
	}
	return s
}

func scanReply(cursor uint64, elements []resp.Reply) resp.Reply {
	return []resp.Reply{strconv.FormatUint(cursor, 10), elements}
}
