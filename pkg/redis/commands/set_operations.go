package commands

import (
	"cmp"
	"math"
	"math/bits"
	"slices"

	"understudy.example/pkg/redis/ascii"
	"understudy.example/pkg/redis/collection"
	"understudy.example/pkg/redis/executor"
	"understudy.example/pkg/redis/resp"
)

// setOperation combines sets or sorted sets. A member of a set has the score 1.
type setOperation int

const (
	union setOperation = iota
	intersection
	difference
)

// operand is an open set or sorted set.
type operand struct {
	*collection.Collection
	weight float64
}

func (o operand) weigh(score float64) float64 { return zeroIfNaN(score * o.weight) }

func zeroIfNaN(score float64) float64 {
	if math.IsNaN(score) {
		return 0
	}
	return score
}

func addScores(a, b float64) float64 { return zeroIfNaN(a + b) }

// members holds and returns the members that isWanted selects, with weighted scores.
func (o operand) members(c *executor.Call, isWanted func(collection.Member) bool) []collection.Member {
	members := make([]collection.Member, 0, c.Capacity(o.Len()))
	if o.Type() == collection.TypeSortedSet {
		for m := range (collection.SortedSet{Collection: o.Collection}).Range(o.Whole()) {
			if m.Score = o.weigh(m.Score); isWanted(m) {
				members = append(members, collection.Member{Name: c.Hold(m.Name), Score: m.Score})
			}
		}
		return members
	}

	fields := make([]collection.Field, 0, cap(members))
	for f := range (collection.Hash{Collection: o.Collection}).Names(o.Whole()) {
		if isWanted(collection.Member{Name: f.Name, Score: o.weight}) {
			fields = append(fields, onlyNames.hold(c, f))
		}
	}

	sortFields(c, collection.TypeSet, fields)
	for _, f := range fields {
		members = append(members, collection.Member{Name: f.Name, Score: o.weight})
	}
	return members
}

func memberNames(members []collection.Member) []string {
	names := make([]string, len(members))
	for i, m := range members {
		names[i] = m.Name
	}
	return names
}

// lookupResult is what an operand has for a name.
type lookupResult struct {
	score float64 // unweighted
	found bool
}

// lookUp returns a result for each of the members, whose names must be distinct.
func (o operand) lookUp(c *executor.Call, members []collection.Member) []lookupResult {
	// A search takes about as long as scanning this many bytes.
	const bytesPerSearch = 256

	if o.Bytes() <= int64(len(members))*bytesPerSearch {
		return o.scanFor(c, members)
	}

	results := make([]lookupResult, len(members))
	names := memberNames(members)
	if o.Type() == collection.TypeSet {
		set := collection.Hash{Collection: o.Collection}
		for i, name := range set.Each(names) {
			results[i] = lookupResult{score: 1, found: set.Has(name)}
		}
		return results
	}

	z := collection.SortedSet{Collection: o.Collection}
	for i, name := range z.Each(names) {
		results[i].score, results[i].found = z.Score(name)
	}
	return results
}

// scanFor is like [operand.lookUp], but reads all of o once, as in a hash join.
func (o operand) scanFor(c *executor.Call, members []collection.Member) []lookupResult {
	indexes := make(map[string]int, len(members))
	for i, m := range members {
		c.Spend(indexSteps(m.Name))
		indexes[m.Name] = i
	}

	results := make([]lookupResult, len(members))
	visit := func(name string, score float64) {
		c.Spend(indexSteps(name))
		if i, isWanted := indexes[name]; isWanted {
			results[i] = lookupResult{score: score, found: true}
		}
	}

	if o.Type() == collection.TypeSet {
		for f := range (collection.Hash{Collection: o.Collection}).Names(o.Whole()) {
			visit(f.Name, 1)
		}
	} else {
		for m := range (collection.SortedSet{Collection: o.Collection}).Range(o.Whole()) {
			visit(m.Name, m.Score)
		}
	}
	return results
}

// indexSteps returns the work of finding or adding a name in a map.
func indexSteps(name string) int64 {
	const fixedSteps, hashedBytesPerStep = 100, 16
	return int64(fixedSteps + len(name)/hashedBytesPerStep)
}

// lookupCost is charged as bytes for each lookup. That bounds the time of a command that repeats a large operand many times.
const lookupCost = 4

// sortSteps returns the work of sorting count elements.
func sortSteps(count int) int64 {
	const comparisonSteps = 25
	return int64(count) * int64(bits.Len(uint(count))) * comparisonSteps
}

// apply returns the members of the result. aggregate combines the scores of one member.
func (o setOperation) apply(c *executor.Call, operands []operand, aggregate func(a, b float64) float64) []collection.Member {
	if o != difference { // Only the smallest operand of an intersection must be read entirely.
		slices.SortStableFunc(operands, func(a, b operand) int { return a.Len() - b.Len() })
	}
	if o == union {
		return unite(c, operands, aggregate)
	}

	first := operands[0].members(c, func(collection.Member) bool { return true })
	return o.filter(c, first, operands[1:], aggregate)
}

// filter returns the members of result that an intersection or a difference with the others keeps. It works in place.
func (o setOperation) filter(
	c *executor.Call, result []collection.Member, others []operand, aggregate func(a, b float64) float64,
) []collection.Member {
	for _, other := range others {
		c.Reserve(len(result) * lookupCost)
		kept := result[:0]
		for i, r := range other.lookUp(c, result) {
			m := result[i]
			if r.found {
				m.Score = aggregate(m.Score, float64(r.score*other.weight))
			}
			if r.found == (o == intersection) {
				kept = append(kept, m)
			}
		}
		result = kept
	}
	return result
}

// unite holds each member once, so its memory depends on the result, however much the operands overlap.
func unite(c *executor.Call, operands []operand, aggregate func(a, b float64) float64) (result []collection.Member) {
	indexes := make(map[string]int, c.Capacity(operands[0].Len()))
	for i, o := range operands {
		isNew := func(m collection.Member) bool {
			c.Spend(indexSteps(m.Name))
			j, found := indexes[m.Name]
			if found {
				result[j].Score = aggregate(result[j].Score, m.Score)
			}
			return !found
		}

		added := o.members(c, isNew)
		if i < len(operands)-1 { // Nothing looks for the members of the last and largest.
			for j, m := range added {
				c.Spend(indexSteps(m.Name))
				indexes[m.Name] = len(result) + j
			}
		}
		result = append(result, added...)
	}
	return result
}

// parseCardinalityLimit parses the options of SINTERCARD and ZINTERCARD.
func parseCardinalityLimit(options words) (limit int64) {
	for len(options) > 0 {
		options.expect("LIMIT")
		limit = integerAtLeast(options.next(), 0, "ERR LIMIT can't be negative")
	}
	return cmp.Or(limit, math.MaxInt64)
}

// parseOperands opens the counted keys of a command such as ZUNION, which follow the given number of other keys.
func parseOperands(c *executor.Call, first int) (operands []operand, options words) {
	options = c.Args[1+first:]
	count := integerArg(options.next())
	if count < 1 {
		executor.Raise(resp.Errorf("at least 1 input key is needed for '%s' command", ascii.ToLower(c.Args[0])))
	}
	executor.Check(count <= int64(len(options)), resp.ReplySyntaxError)

	for i := first; i < len(c.Items); i++ {
		t := collection.TypeSortedSet
		if c.Items[i].Type() == collection.TypeSet {
			t = collection.TypeSet
		}
		operands = append(operands, operand{Collection: c.Open(i, t), weight: 1})
	}
	return operands, options[count:]
}

// parseAggregate returns a function that ignores a second score of NaN, which is an infinity with the weight 0.
func parseAggregate(options *words) func(a, b float64) float64 {
	if options.accept("SUM") {
		return addScores
	}

	wantsLowest := options.accept("MIN")
	executor.Check(wantsLowest || options.accept("MAX"), resp.ReplySyntaxError)
	return func(a, b float64) float64 {
		if (wantsLowest && b < a) || (!wantsLowest && b > a) {
			return b
		}
		return a
	}
}

// combineSortedSets returns the unordered result. first is 1 if the command has a destination, and otherwise 0.
func (o setOperation) combineSortedSets(c *executor.Call, first int) (members []collection.Member, withScores bool) {
	operands, options := parseOperands(c, first)
	aggregate := addScores
	for len(options) > 0 {
		switch {
		case o != difference && len(options) > len(operands) && options.accept("WEIGHTS"):
			for i := range operands {
				operands[i].weight = scoreArg(c, options.next(), "ERR weight value is not a float")
			}
		case o != difference && options.accept("AGGREGATE"):
			aggregate = parseAggregate(&options)
		default:
			executor.Check(first == 0 && options.accept("WITHSCORES"), resp.ReplySyntaxError)
			withScores = true
		}
	}

	return o.apply(c, operands, aggregate), withScores
}

// ZUNION|ZINTER numkeys key [key ...] [WEIGHTS weight [weight ...]] [AGGREGATE SUM|MIN|MAX] [WITHSCORES]
// ZDIFF numkeys key [key ...] [WITHSCORES]
func (o setOperation) ofSortedSets(c *executor.Call) resp.Reply {
	members, withScores := o.combineSortedSets(c, 0)
	c.Spend(sortSteps(len(members)))
	sortMembers(members)
	return membersReply(members, withScores)
}

// ZUNIONSTORE|ZINTERSTORE destination numkeys key [key ...] [WEIGHTS weight [weight ...]] [AGGREGATE SUM|MIN|MAX]
// ZDIFFSTORE destination numkeys key [key ...]
func (o setOperation) storeSortedSet(c *executor.Call) resp.Reply {
	members, _ := o.combineSortedSets(c, 1)
	return storeMembers(c, members)
}

// ZINTERCARD numkeys key [key ...] [LIMIT limit]
func zintercard(c *executor.Call) resp.Reply {
	operands, options := parseOperands(c, 0)
	limit := parseCardinalityLimit(options)
	return countCommon(c, operands, limit)
}

// countCommon returns the size of an intersection, or limit if that is less. It reads the smallest operand in spans that
// double, so that it can stop early, and still fetches the pages of many members together.
func countCommon(c *executor.Call, operands []operand, limit int64) (count int64) {
	const firstSpan = 4

	slices.SortStableFunc(operands, func(a, b operand) int { return a.Len() - b.Len() })
	smallest := operands[0]

	span := collection.Span{To: max(firstSpan, atMost(limit, smallest.Len()))}
	for span.From < smallest.Len() && count < limit {
		common := intersection.filter(c, smallest.membersIn(c, span), operands[1:], addScores)
		count += int64(len(common))
		span = collection.Span{From: span.To, To: 2 * span.To}
	}
	return min(count, limit)
}

// membersIn holds and returns the members in a span, in the order in which they are stored.
func (o operand) membersIn(c *executor.Call, span collection.Span) (members []collection.Member) {
	if o.Type() == collection.TypeSortedSet {
		return holdMembers(c, collection.SortedSet{Collection: o.Collection}, span)
	}

	for f := range (collection.Hash{Collection: o.Collection}).Names(span) {
		members = append(members, collection.Member{Name: c.Hold(f.Name)})
	}
	return members
}
