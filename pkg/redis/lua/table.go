package lua

import (
	"iter"
	"math/bits"
	"sort"
)

// maxUnindexed is the number of entries that are searched without an index.
const maxUnindexed = 8

// Table is a Lua table. It is traversed in the order of its array, and then of insertion.
//
// The length of a list with holes depends on the size of its array, and scripts do rely on that, as in unpack({nil, 2}).
// The array is therefore sized as in Ierusalimschy et al., "The Implementation of Lua 5.0", section 4.
type Table struct {
	array   []Value       // for the keys from 1
	entries []entry       // removed ones have a nil value, so that a traversal can continue from them
	index   map[Value]int // into entries, if there are many

	meta       *Table
	isReadOnly bool // it may be shared between machines
	mark       mark
}

type entry struct{ key, value Value }

// Get returns a field, ignoring metamethods.
func (t *Table) Get(key Value) Value {
	if slot := t.slot(key); slot != nil {
		return *slot
	}
	return nil
}

// At is like [Table.Get] for an integer key.
func (t *Table) At(i int) Value {
	if 0 < i && i <= len(t.array) {
		return t.array[i-1]
	}
	return t.Get(float64(i))
}

// Slots returns how many places [Table.All] examines, including those of removed fields.
func (t *Table) Slots() int { return len(t.array) + len(t.entries) }

// All iterates over the keys and values.
func (t *Table) All() iter.Seq2[Value, Value] {
	return func(yield func(Value, Value) bool) {
		e, cursor := t.entryFrom(0)
		for e.key != nil && yield(e.key, e.value) {
			e, cursor = t.entryFrom(cursor + 1)
		}
	}
}

// fields is like [Table.All], but counts its work.
func (m *Machine) fields(t *Table) iter.Seq2[Value, Value] {
	return func(yield func(Value, Value) bool) {
		e, cursor := m.nextEntry(t, 0)
		for e.key != nil && yield(e.key, e.value) {
			e, cursor = m.nextEntry(t, cursor+1)
		}
	}
}

// entryFrom returns the first field at or after a cursor, which counts the array's elements and then the entries. At the
// end, its key is nil.
func (t *Table) entryFrom(cursor int) (entry, int) {
	for ; cursor < len(t.array); cursor++ {
		if v := t.array[cursor]; v != nil {
			return entry{float64(cursor + 1), v}, cursor
		}
	}
	for ; cursor < len(t.array)+len(t.entries); cursor++ {
		if e := t.entries[cursor-len(t.array)]; e.value != nil {
			return e, cursor
		}
	}
	return entry{}, cursor
}

// cursorAfter returns the cursor that follows key, unless the table does not have it.
func (t *Table) cursorAfter(key Value) (cursor int, ok bool) {
	if p := position(key); key == nil || (0 < p && p <= len(t.array)) {
		return p, true
	}
	i := t.find(key)
	return len(t.array) + i + 1, i >= 0
}

// maxPositionBits limits the keys that may be in the array.
const maxPositionBits = 26

// position returns key if it may be in an array, and otherwise 0.
func position(key Value) int {
	if n, ok := key.(float64); ok && n >= 1 && n <= 1<<maxPositionBits && n == float64(int(n)) {
		return int(n)
	}
	return 0
}

// slot returns where the value of key is stored, or nil.
func (t *Table) slot(key Value) *Value {
	if p := position(key); 0 < p && p <= len(t.array) {
		return &t.array[p-1]
	}
	if i := t.find(key); i >= 0 {
		return &t.entries[i].value
	}
	return nil
}

// find returns the index of key's entry, or -1.
func (t *Table) find(key Value) int {
	if t.index != nil {
		if i, ok := t.index[key]; ok {
			return i
		}
		return -1
	}

	for i := range t.entries {
		if t.entries[i].key == key {
			return i
		}
	}
	return -1
}

// add stores a key that has no entry.
func (t *Table) add(key, value Value) {
	if p := position(key); 0 < p && p <= len(t.array) {
		t.array[p-1] = value
		return
	}

	t.entries = append(t.entries, entry{key, value})
	switch {
	case t.index != nil:
		t.index[key] = len(t.entries) - 1
	case len(t.entries) > maxUnindexed:
		t.index = make(map[Value]int, cap(t.entries))
		for i, e := range t.entries {
			t.index[e.key] = i
		}
	}
}

// sizesWith returns the sizes of the two parts after a key is added. The array is the largest power of two that is more
// than half full.
func (t *Table) sizesWith(newKey Value) (arraySize, entries int) {
	var byMagnitude [maxPositionBits + 1]int
	total, removed := 0, 0
	count := func(p int) {
		total++
		if p > 0 {
			byMagnitude[bits.Len(uint(p-1))]++
		}
	}

	count(position(newKey))
	for i, v := range t.array {
		if v != nil {
			count(i + 1)
		}
	}
	for _, e := range t.entries {
		if e.value != nil {
			count(position(e.key))
		} else {
			removed++
		}
	}

	entries = total
	below := 0
	for magnitude, n := range byMagnitude {
		below += n
		if n > 0 && below > 1<<magnitude/2 {
			arraySize, entries = 1<<magnitude, total-below
		}
	}

	if removed > 0 { // Otherwise, alternating removals and insertions could each resize the table.
		entries += total / 8
	}
	return arraySize, entries
}

// resize reallocates the table's parts, which must have space for all fields.
func (m *Machine) resize(t *Table, arraySize, entries int) {
	if entries > 0 {
		entries = 1 << bits.Len(uint(entries-1))
	}
	m.spend(objectSteps + t.Slots())
	m.allocate(tableBytes(arraySize, entries))

	old := *t
	t.array = make([]Value, arraySize)
	t.entries = make([]entry, 0, entries)
	t.index = nil

	copied := copy(t.array, old.array)
	for e, cursor := old.entryFrom(copied); e.key != nil; e, cursor = old.entryFrom(cursor + 1) {
		text, _ := e.key.(string)
		m.spend(hashSteps + len(text)/scannedBytesPerStep)
		t.add(e.key, e.value)
	}
}

// length returns a border: an index whose value is not nil, or 0, and whose successor's is.
func (t *Table) length() int {
	low, high := 0, len(t.array)
	if high == 0 || t.array[high-1] != nil {
		low, high = high, high+1
		for t.At(high) != nil {
			if high > 1<<maxPositionBits { // The keys were chosen to defeat this search.
				return sort.Search(len(t.array)+len(t.entries), func(i int) bool { return t.At(i+1) == nil })
			}
			low, high = high, 2*high
		}
	}

	for high-low > 1 {
		if middle := (low + high) / 2; t.At(middle) == nil {
			high = middle
		} else {
			low = middle
		}
	}
	return low
}
