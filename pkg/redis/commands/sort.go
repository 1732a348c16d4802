package commands

import (
	"cmp"
	"math"
	"math/bits"
	"slices"
	"strings"

	"understudy.example/pkg/redis/collection"
	"understudy.example/pkg/redis/executor"
	"understudy.example/pkg/redis/keyevent"
	"understudy.example/pkg/redis/resp"
)

// This file implements SORT.

func sortCommands() []executor.Command {
	storesNothing := func(args []string) bool { return len(sortKeys(args)) == 1 }
	return []executor.Command{
		{
			Name: "sort", Arity: -2, Keys: sortKeys, OnlyReads: storesNothing, Run: sortElements, Event: keyevent.SortStore,
			ReadsUndeclared: true,
		},
		{Name: "sort_ro", Arity: -2, Keys: firstKey, Run: sortElements, ReadOnly: true, ReadsUndeclared: true},
	}
}

// sortKeys returns the key to sort, and the argument of the last STORE, if any.
func sortKeys(args []string) []string {
	keys := args[1:2]
	for i := 2; i < len(args)-1; i++ {
		switch keyword(args[i]) {
		case "STORE":
			i++
			keys = []string{args[1], args[i]}
		case "BY", "GET":
			i++
		}
	}
	return keys
}

type sortOptions struct {
	by            string // the pattern of the weights
	gets          []string
	offset, count int64
	keepsOrder    bool // a pattern of BY has no "*"
	isDescending  bool
	isAlpha       bool
	stores        bool
}

func parseSortOptions(args words, mayStore bool) sortOptions {
	o := sortOptions{by: elementPattern, count: math.MaxInt64}
	for len(args) > 0 {
		switch {
		case args.accept("ASC"):
			o.isDescending = false
		case args.accept("DESC"):
			o.isDescending = true
		case args.accept("ALPHA"):
			o.isAlpha = true
		case args.accept("BY"):
			o.by = args.next()
			o.keepsOrder = o.keepsOrder || !strings.Contains(o.by, "*")
		case args.accept("GET"):
			o.gets = append(o.gets, args.next())
		case mayStore && args.accept("STORE"):
			args.next()
			o.stores = true
		default:
			args.expect("LIMIT")
			offset, count := args.next(), args.next()
			o.offset = max(0, integerArg(offset))
			o.count = integerArg(count)
		}
	}

	if o.count < 0 {
		o.count = math.MaxInt64
	}
	return o
}

// SORT key [BY pattern] [LIMIT offset count] [GET pattern ...] [ASC|DESC] [ALPHA] [STORE destination]
// SORT_RO key [BY pattern] [LIMIT offset count] [GET pattern ...] [ASC|DESC] [ALPHA]
func sortElements(c *executor.Call) resp.Reply {
	o := parseSortOptions(c.Args[2:], c.Command.Name == "sort")
	source := openSortable(c)

	// A set has no order to keep. Redis sorts it as text in scripts and for STORE, and otherwise promises nothing.
	if o.keepsOrder && source.Type() == collection.TypeSet {
		o.keepsOrder = false
		o.isAlpha = true
		o.by = elementPattern
	}

	var elements []string
	if o.keepsOrder {
		whole := collection.Span{To: source.Len(), Reverse: o.isDescending}
		elements = holdElements(c, source, limitSpan(whole, o.offset, o.count))
	} else {
		window := limitSpan(source.Whole(), o.offset, o.count)
		elements = o.sort(c, holdElements(c, source, source.Whole()))[window.From:window.To]
	}

	results := o.results(c, elements)
	if !o.stores {
		return results
	}

	destination := collection.List{Collection: c.Recreate(1, collection.TypeList)}
	texts := make([]string, len(results))
	for i, result := range results {
		texts[i], _ = result.(string) // A missing value is stored as an empty one.
		c.CheckElement(texts[i])
	}
	destination.Append(texts)
	return int64(len(results))
}

// openSortable opens the list, set or sorted set in the first key.
func openSortable(c *executor.Call) *collection.Collection {
	if t := c.Items[0].Type(); t == collection.TypeSet || t == collection.TypeSortedSet {
		return c.Open(0, t)
	}
	return c.Open(0, collection.TypeList)
}

func holdElements(c *executor.Call, source *collection.Collection, s collection.Span) []string {
	if source.Type() == collection.TypeList {
		return c.HoldAll(collection.List{Collection: source}.Range(s))
	}

	elements := make([]string, 0, c.Capacity(s.Len()))
	if source.Type() == collection.TypeSet {
		for member := range (collection.Hash{Collection: source}).Names(s) {
			elements = append(elements, c.Hold(member.Name))
		}
		return elements
	}

	for member := range (collection.SortedSet{Collection: source}).Range(s) {
		elements = append(elements, c.Hold(member.Name))
	}
	return elements
}

// weightedElement is an element with what determines its place.
type weightedElement struct {
	element string
	score   float64
	text    string // follows the score in the order
	index   int    // before sorting
}

// sort orders the elements in place, and returns them.
func (o sortOptions) sort(c *executor.Call, elements []string) []string {
	const comparisonSteps, comparedBytesPerStep = 20, 32

	weighted := make([]weightedElement, len(elements))
	for i, weight := range lookUpPattern(c, o.by, elements) {
		w := weightedElement{element: elements[i], index: i}
		text, exists := weight.(string)
		if o.isAlpha {
			w.score = float64(resp.BoolReply(exists)) // A missing weight precedes even an empty one.
			w.text = text
		} else {
			w.score = parseSortScore(c, text)
			w.text = w.element
		}

		weighted[i] = w
		c.Spend(int64(len(text) + bits.Len(uint(len(elements)))*(comparisonSteps+len(w.text)/comparedBytesPerStep)))
	}

	slices.SortFunc(weighted, func(a, b weightedElement) int {
		order := cmp.Compare(a.score, b.score)
		if order == 0 {
			order = strings.Compare(a.text, b.text)
		}
		if o.isDescending {
			order = -order
		}
		return cmp.Or(order, a.index-b.index)
	})

	for i, w := range weighted {
		elements[i] = w.element
	}
	return elements
}

// parseSortScore parses a weight as a C string, so an empty one is 0, and spaces may precede the number.
func parseSortScore(c *executor.Call, text string) float64 {
	text, _, _ = strings.Cut(text, "\x00")
	if text == "" {
		return 0
	}
	return scoreArg(c, strings.TrimLeft(text, " \t\n\v\f\r"), "ERR One or more scores can't be converted into double")
}

// results returns the values of all GET patterns for each element, or the elements if there is no pattern.
func (o sortOptions) results(c *executor.Call, elements []string) []resp.Reply {
	if len(o.gets) == 0 {
		return lookUpPattern(c, elementPattern, elements)
	}

	columns := make([][]resp.Reply, len(o.gets))
	for i, pattern := range o.gets {
		c.Reserve(len(elements) * resp.ElementBytes)
		columns[i] = lookUpPattern(c, pattern, elements)
	}

	results := make([]resp.Reply, 0, len(elements)*len(columns))
	for i := range elements {
		for _, column := range columns {
			results = append(results, column[i])
		}
	}
	return results
}

// elementPattern stands for the element itself.
const elementPattern = "#"

// lookUpPattern returns a string or nil for each element. The element replaces the first "*" of pattern, which then names
// a string such as "weight:*", or a field of a hash such as "user:*->age". A key of another type counts as missing.
func lookUpPattern(c *executor.Call, pattern string, elements []string) []resp.Reply {
	values := make([]resp.Reply, len(elements))
	if pattern == elementPattern {
		for i, element := range elements {
			values[i] = element
		}
		return values
	}

	prefix, suffix, hasStar := strings.Cut(pattern, "*")
	if !hasStar {
		return values
	}
	keySuffix, field, _ := strings.Cut(suffix, "->")
	if field != "" {
		suffix = keySuffix
	}

	name := func(i int) string { return prefix + elements[i] + suffix }
	c.ReadUndeclared(len(elements), name, func(i int, it *executor.Item) {
		switch {
		case field == "" && it.Type() == collection.TypeString:
			values[i] = c.Hold(it.Value())
		case field != "" && it.Type() == collection.TypeHash:
			if value, found := (collection.Hash{Collection: c.View(it)}).Get(field); found {
				values[i] = c.Hold(value)
			}
		}
	})
	return values
}
