package collection

import (
	"cmp"
	"math/bits"
	"slices"
	"strings"
)

// minRadixLength is the length from which a radix sort beats comparisons.
const minRadixLength = 64

// weightedIndex refers to an item of [SortByWeight].
type weightedIndex struct {
	weight uint64
	index  int
}

// SortByWeight orders items by their weights, and otherwise keeps their order. It calls weigh once for each item, and takes
// linear time, because sorting would otherwise dominate the commands that read or build a whole collection.
func SortByWeight[T any](items []T, weigh func(T) uint64) {
	if len(items) < 2 {
		return
	}

	order := make([]weightedIndex, len(items))
	for i, item := range items {
		order[i] = weightedIndex{weigh(item), i}
	}

	byWeight := func(a, b weightedIndex) int { return cmp.Compare(a.weight, b.weight) }
	switch {
	case slices.IsSortedFunc(order, byWeight):
		return
	case len(order) < minRadixLength:
		slices.SortStableFunc(order, byWeight)
	default:
		order = radixSort(order)
	}

	// Rotate each cycle of the permutation. A copy of items would cost more, because it has pointers to collect.
	for start := range order {
		first, i := items[start], start
		for order[i].index != start {
			from := order[i].index
			items[i] = items[from]
			order[i].index = i
			i = from
		}
		items[i] = first
		order[i].index = i
	}
}

// radixSort sorts by one byte at a time, from the least significant. It overwrites order.
func radixSort(order []weightedIndex) []weightedIndex {
	var differing uint64
	for _, w := range order {
		differing |= w.weight ^ order[0].weight
	}

	next := make([]weightedIndex, len(order))
	for shift := bits.TrailingZeros64(differing); shift < bits.Len64(differing); shift += 8 {
		var starts [1<<8 + 1]int
		for _, w := range order {
			starts[int(byte(w.weight>>shift))+1]++
		}
		for digit := range 1 << 8 {
			starts[digit+1] += starts[digit]
		}

		for _, w := range order {
			digit := byte(w.weight >> shift)
			next[starts[digit]] = w
			starts[digit]++
		}
		order, next = next, order
	}
	return order
}

// sort orders entries by key. It compares only keys whose first 8 bytes are the same.
func (t *tree) sort(entries []entry) {
	t.source.Spend(len(entries) * nodeSteps)
	SortByWeight(entries, func(e entry) uint64 { return readUint64(e.key) })

	byKey := func(a, b entry) int {
		t.source.Spend(entrySteps + len(a.key)/comparedBytesPerStep)
		return strings.Compare(a.key, b.key)
	}
	for len(entries) > 0 {
		tied := 1
		for tied < len(entries) && readUint64(entries[tied].key) == readUint64(entries[0].key) {
			tied++
		}
		slices.SortFunc(entries[:tied], byKey)
		entries = entries[tied:]
	}
}
