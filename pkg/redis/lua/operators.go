package lua

import "math"

// This file implements the operators and their metamethods. See https://www.lua.org/manual/5.1/manual.html#2.8.

// maxMetaChain limits the tables that one access follows through __index or __newindex.
const maxMetaChain = 100

func (m *Machine) metatable(v Value) *Table {
	switch v := v.(type) {
	case *Table:
		return v.meta
	case string:
		return m.stringMeta
	}
	return nil
}

func (m *Machine) metamethod(v, event Value) Value {
	if meta := m.metatable(v); meta != nil {
		return m.rawGet(meta, event)
	}
	return nil
}

func (m *Machine) get(object, key Value) Value {
	for range maxMetaChain {
		t, isTable := object.(*Table)
		if isTable {
			if v := m.rawGet(t, key); v != nil {
				return v
			}
		}

		switch handler := m.metamethod(object, "__index").(type) {
		case nil:
			if !isTable {
				m.errorf("attempt to index a %s value", typeName(object))
			}
			return nil
		case *Function:
			return m.callValue(handler, object, key)
		default:
			object = handler
		}
	}

	m.errorf("loop in gettable")
	return nil
}

func (m *Machine) set(object, key, value Value) {
	for range maxMetaChain {
		t, isTable := object.(*Table)
		if !isTable {
			m.errorf("attempt to index a %s value", typeName(object))
		}

		handler := m.metamethod(t, "__newindex")
		if handler == nil || m.rawGet(t, key) != nil {
			m.rawSet(t, key, value)
			return
		}

		m.checkKey(key)
		if _, isFunction := handler.(*Function); isFunction {
			m.callValue(handler, t, key, value)
			return
		}
		object = handler
	}
	m.errorf("loop in settable")
}

func (m *Machine) checkWritable(t *Table) {
	if t.isReadOnly {
		m.errorf("Attempt to modify a readonly table")
	}
}

func (m *Machine) checkKey(key Value) {
	if key == nil {
		m.errorf("table index is nil")
	}
	if n, ok := key.(float64); ok && math.IsNaN(n) {
		m.errorf("table index is NaN")
	}
}

func (m *Machine) rawSet(t *Table, key, value Value) {
	m.checkWritable(t)
	m.checkKey(key)
	m.spendOnKey(t, key)
	if slot := t.slot(key); slot != nil {
		*slot = value
		return
	}
	if value == nil {
		return
	}

	if len(t.entries) == cap(t.entries) {
		arraySize, entries := t.sizesWith(key)
		m.resize(t, arraySize, entries)
	}
	m.spendOnKey(t, key)
	t.add(key, value)
}

// setAt is like [Machine.rawSet] for an integer key.
func (m *Machine) setAt(t *Table, i int, value Value) {
	if 0 < i && i <= len(t.array) { // Read-only tables have no array.
		m.spend(nodeSteps)
		t.array[i-1] = value
	} else {
		m.spend(hashSteps)
		m.rawSet(t, float64(i), value)
	}
}

// operator is an arithmetic operator.
type operator struct {
	event Value
	apply func(m *Machine, a, b float64) float64
}

var (
	negation  = &operator{"__unm", func(_ *Machine, a, _ float64) float64 { return -a }}
	operators = map[string]*operator{
		"+": {"__add", func(_ *Machine, a, b float64) float64 { return a + b }},
		"-": {"__sub", func(_ *Machine, a, b float64) float64 { return a - b }},
		"*": {"__mul", func(_ *Machine, a, b float64) float64 { return a * b }},
		"/": {"__div", func(_ *Machine, a, b float64) float64 { return a / b }},
		"%": {"__mod", modulo},
		"^": {"__pow", (*Machine).power},
	}
)

func modulo(_ *Machine, a, b float64) float64 {
	return a - float64(math.Floor(a/b)*b) // The conversion prevents a fused multiply-add.
}

func (m *Machine) arithmetic(op *operator, a, b Value) Value {
	x, isFirstValid := m.toNumber(a)
	y, isSecondValid := m.toNumber(b)
	if isFirstValid && isSecondValid {
		m.spend(nodeSteps)
		return op.apply(m, x, y)
	}
	return m.callOperator(op.event, a, b, isFirstValid, "perform arithmetic on")
}

func (m *Machine) concat(a, b Value) Value {
	x, isFirstValid := m.toText(a)
	y, isSecondValid := m.toText(b)
	if isFirstValid && isSecondValid {
		m.spend(objectSteps)
		m.allocate(len(x) + len(y))
		return x + y
	}
	return m.callOperator("__concat", a, b, isFirstValid, "concatenate")
}

// callOperator calls the metamethod of either operand, or raises an error.
func (m *Machine) callOperator(event, a, b Value, isFirstValid bool, action string) Value {
	handler := m.metamethod(a, event)
	if handler == nil {
		handler = m.metamethod(b, event)
	}

	if handler == nil {
		invalid := a
		if isFirstValid {
			invalid = b
		}
		m.errorf("attempt to %s a %s value", action, typeName(invalid))
	}
	return m.callValue(handler, a, b)
}

func (m *Machine) length(v Value) Value {
	switch v := v.(type) {
	case string:
		return float64(len(v))
	case *Table:
		return float64(m.border(v))
	}

	m.errorf("attempt to get length of a %s value", typeName(v))
	return nil
}

// callComparison calls a metamethod, if both operands have the same one.
func (m *Machine) callComparison(event, a, b Value) (result, ok bool) {
	handler := m.metamethod(a, event)
	if handler == nil || !m.rawEqual(handler, m.metamethod(b, event)) {
		return false, false
	}
	return isTrue(m.callValue(handler, a, b)), true
}

func (m *Machine) equal(a, b Value) bool {
	if m.rawEqual(a, b) {
		return true
	}
	result, _ := m.callComparison("__eq", a, b)
	return result
}

func (m *Machine) less(a, b Value, orEqual bool) bool {
	switch x := a.(type) {
	case float64:
		if y, ok := b.(float64); ok {
			return x < y || (orEqual && x == y)
		}
	case string:
		if y, ok := b.(string); ok {
			m.spendOnPrefix(x, y)
			return x < y || (orEqual && x == y)
		}
	}

	if orEqual {
		if result, ok := m.callComparison("__le", a, b); ok {
			return result
		}
		if result, ok := m.callComparison("__lt", b, a); ok {
			return !result
		}
	} else if result, ok := m.callComparison("__lt", a, b); ok {
		return result
	}

	if typeName(a) == typeName(b) {
		m.errorf("attempt to compare two %s values", typeName(a))
	}
	m.errorf("attempt to compare %s with %s", typeName(a), typeName(b))
	return false
}
