package lua

import (
	"math"
	"math/bits"
	"strings"
	"unsafe"
)

// This file counts a script's work in steps, so that its limit does not depend on the host's load. A step is about a
// nanosecond on an idle core. Any operation whose time depends on its operands must spend in proportion.

const (
	// reportSteps is the work between calls of [Options.Spend].
	reportSteps = 1 << 18

	nodeSteps     = 5 // a node of the syntax tree, or an iteration of a tight loop
	operatorSteps = 15
	callSteps     = 30
	hashSteps     = 30   // a lookup in [Table.index]
	objectSteps   = 60   // the allocation of a table, a function or a string
	parseSteps    = 80   // of a number
	formatSteps   = 150  // of a number
	errorSteps    = 1000 // a panic and its recovery
	// exponentSteps is spent for each unit of a binary exponent, where arithmetic needs arbitrary precision.
	exponentSteps = 10

	allocatedBytesPerStep = 4
	scannedBytesPerStep   = 24 // to compare, hash or search with vector instructions
	// chunkBytes is the length below which comparing strings counts as constant work.
	chunkBytes = 256
)

// Spend counts the work of a native function. It does not return if [Options.Spend] fails.
func (c Call) Spend(steps int) { c.machine.spend(steps) }

func (m *Machine) spend(steps int) {
	m.unreported += int64(steps)
	if m.unreported >= reportSteps {
		m.report()
	}
}

// spendEach is like [Machine.spend] for a product that may overflow 32 bits.
func (m *Machine) spendEach(count, steps int) {
	m.unreported += int64(count) * int64(steps)
	m.spend(0)
}

func (m *Machine) report() {
	if err := m.flushSteps(); err != nil {
		panic(abort{err})
	}
}

func (m *Machine) flushSteps() error {
	steps := m.unreported
	m.unreported = 0
	return m.onSpend(steps)
}

// spendOnPrefix counts a comparison of two strings, which stops at their first difference.
func (m *Machine) spendOnPrefix(a, b string) {
	if unsafe.StringData(a) == unsafe.StringData(b) {
		return
	}
	for min(len(a), len(b)) >= chunkBytes && a[:chunkBytes] == b[:chunkBytes] {
		m.spend(chunkBytes / scannedBytesPerStep)
		a, b = a[chunkBytes:], b[chunkBytes:]
	}
}

// spendOnKey counts a lookup of key in t.
func (m *Machine) spendOnKey(t *Table, key Value) {
	const cachedEntries = 1 << 15 // A larger index misses the CPU's caches.

	text, _ := key.(string)
	switch p := position(key); {
	case 0 < p && p <= len(t.array):
		m.spend(nodeSteps)
	case len(t.entries) > cachedEntries:
		m.spend(3*hashSteps + len(text)/scannedBytesPerStep)
	case t.index != nil:
		m.spend(hashSteps + len(text)/scannedBytesPerStep)
	case len(text) < chunkBytes:
		m.spend(nodeSteps * (2 + len(t.entries)/2))
	default:
		for _, e := range t.entries {
			m.rawEqual(e.key, key)
		}
	}
}

// spendOnExponent counts an exact conversion or division of n.
func (m *Machine) spendOnExponent(n float64) {
	_, exponent := math.Frexp(n)
	m.spend(max(exponent, -exponent) * exponentSteps)
}

// The methods below perform an operation and count its work.

func (m *Machine) rawEqual(a, b Value) bool {
	if x, ok := a.(string); ok && len(x) >= chunkBytes {
		if y, _ := b.(string); len(x) == len(y) {
			m.spendOnPrefix(x, y)
		}
	}
	return a == b
}

func (m *Machine) hasPrefix(text, prefix string) bool {
	m.spendOnPrefix(text, prefix)
	return strings.HasPrefix(text, prefix)
}

func (m *Machine) beforeZero(text string) string {
	text = beforeZero(text)
	m.spend(len(text) / scannedBytesPerStep)
	return text
}

func (m *Machine) rawGet(t *Table, key Value) Value {
	m.spendOnKey(t, key)
	return t.Get(key)
}

func (m *Machine) border(t *Table) int {
	length := t.length()
	probeSteps := 2
	if length > len(t.array) {
		probeSteps = hashSteps
	}
	m.spend(probeSteps * bits.Len(uint(max(length, len(t.array)))))
	return length
}

// nextEntry is like [Table.entryFrom], which may skip any number of removed fields.
func (m *Machine) nextEntry(t *Table, cursor int) (entry, int) {
	e, found := t.entryFrom(cursor)
	m.spend(operatorSteps + found - cursor)
	return e, found
}

func (m *Machine) toText(v Value) (_ string, ok bool) {
	if _, isNumber := v.(float64); isNumber {
		m.spend(formatSteps)
	}
	return toText(v)
}

// toNumber converts a number, or a string that contains one.
func (m *Machine) toNumber(v Value) (_ float64, ok bool) {
	if text, ok := v.(string); ok {
		text = beforeZero(text)
		m.spend(len(text))
		return m.parseNumber(strings.Trim(text, whitespace))
	}
	n, ok := v.(float64)
	return n, ok
}

func (m *Machine) parseNumber(text string) (_ float64, ok bool) {
	// Beyond these, package strconv may fall back to arbitrary precision.
	const (
		maxFastDigits  = 19
		smallestNormal = 0x1p-1022
	)

	m.spend(parseSteps + 2*len(text))
	n, ok := parseNumber(text)
	switch {
	case (n == 0 || math.IsInf(n, 0)) && ok && strings.ContainsAny(text, "123456789"): // It is out of range.
		m.spendOnExponent(math.MaxFloat64)
	case len(text) > maxFastDigits || math.Abs(n) < smallestNormal:
		m.spendOnExponent(n)
	}
	return n, ok
}
