package lua

import (
	"fmt"
	"strings"
)

// These limits are those of the reference implementation, so they raise ordinary errors.
const (
	maxCallDepth   = 16380
	maxNativeDepth = 200
	maxResults     = 8000 // of a native function, together with its arguments
)

// frame is the state of the running function.
type frame struct {
	function    *Function
	base        int // index of its first local variable in the stack
	varargs     int // how many values before base are its extra arguments
	line        int // in the innermost function that is not native
	nativeDepth int
	pinned      int // bytes, including those of its callers; see [Machine.pin]
}

func (m *Machine) push(v Value) { m.stack = append(m.stack, v) }

// setTop truncates the stack, or extends it with nils.
func (m *Machine) setTop(size int) {
	for len(m.stack) < size {
		m.push(nil)
	}
	clear(m.stack[size:])
	m.stack = m.stack[:size]
}

// popFirst removes the values from index at on, and returns the first, or nil.
func (m *Machine) popFirst(at int) (first Value) {
	if at < len(m.stack) {
		first = m.stack[at]
	}
	m.setTop(at)
	return first
}

// moveDown removes the values between two indexes.
func (m *Machine) moveDown(to, from int) { m.setTop(to + copy(m.stack[to:], m.stack[from:])) }

// call calls the value at an index of the stack with those after it, and replaces them all with its results.
func (m *Machine) call(at int) {
	if len(m.callers) >= maxCallDepth || m.nativeDepth >= maxNativeDepth {
		m.errorf("stack overflow")
	}

	function := m.callable(at)
	caller := m.frame
	m.callers = append(m.callers, m.ownLine())

	for m.enter(function, at) == flowTailCall {
		function = m.stack[at].(*Function)
		m.pinned = caller.pinned
		m.callers[len(m.callers)-1] = 0
	}

	m.callers = m.callers[:len(m.callers)-1]
	m.frame = caller
}

// callable returns the function for a call, after inserting any __call metamethod.
func (m *Machine) callable(at int) *Function {
	function, ok := m.stack[at].(*Function)
	if ok {
		return function
	}

	function, ok = m.metamethod(m.stack[at], "__call").(*Function)
	if !ok {
		m.errorf("attempt to call a %s value", typeName(m.stack[at]))
	}
	m.push(nil)
	copy(m.stack[at+1:], m.stack[at:])
	m.stack[at] = function
	return function
}

// enter runs a function, and moves what it pushed to the index at.
func (m *Machine) enter(function *Function, at int) flow {
	m.spend(callSteps + len(m.stack) - at)
	m.function = function
	m.base = len(m.stack)
	args := m.base - at - 1

	if function.native != nil {
		m.nativeDepth++
		function.native(Call{machine: m, at: at, count: args})
		m.spend(len(m.stack) - m.base)
		m.moveDown(at, m.base)
		return flowReturn
	}

	code := function.code
	m.spend(2 * (code.slots + len(code.parameters)))
	m.pin(code.frameBytes)
	m.varargs = max(0, args-len(code.parameters))
	m.setTop(m.base + code.slots)
	for i, parameter := range code.parameters {
		var arg Value
		if i < args {
			arg = m.stack[at+1+i]
		}
		parameter.declare(m, arg)
	}

	result := code.body(m)
	m.spend(len(m.stack) - m.base)
	m.moveDown(at, m.base+code.slots)
	m.memory.budget += code.frameBytes
	return result
}

// callValue calls function and returns its first result.
func (m *Machine) callValue(function Value, args ...Value) Value {
	at := len(m.stack)
	m.push(function)
	m.stack = append(m.stack, args...)
	m.call(at)
	return m.popFirst(at)
}

// protectedCall is like [Machine.call], but returns any error that the function raises. There are then no results.
func (m *Machine) protectedCall(at int) *Error {
	saved, depth := m.frame, len(m.callers)
	raised, aborted := try(func() { m.call(at) })
	if aborted != nil {
		panic(abort{aborted})
	}

	if raised != nil {
		m.spend(errorSteps + (m.pinned-saved.pinned)/levelBytes*callSteps) // Unwinding visits every frame.
		m.frame = saved
		m.callers = m.callers[:depth]
		m.setTop(at)
	}
	return raised
}

// ownLine returns the line of the running function, or 0 if it is native.
func (m *Machine) ownLine() int {
	if m.function == nil || m.function.native != nil {
		return 0
	}
	return m.line
}

// errorf raises an error of the language.
func (m *Machine) errorf(format string, args ...any) {
	m.raiseAt(m.ownLine(), fmt.Sprintf(format, args...))
}

// raiseAt raises a message, which it prefixes with the line unless that is 0.
func (m *Machine) raiseAt(line int, message string) {
	m.spend(formatSteps + len(message)/allocatedBytesPerStep)
	m.allocate(objectBytes + len(message))
	if line > 0 {
		message = fmt.Sprintf("%s:%d: %s", m.name, line, message)
	}
	panic(&Error{Value: message, Line: m.line})
}

// Call is a call of a native function. Its arguments are numbered from 1. Methods that raise an error do not return.
type Call struct {
	machine *Machine
	at      int // index of the function in the stack
	count   int
}

// Host returns [Options.Host].
func (c Call) Host() any { return c.machine.host }

// Len returns the number of arguments.
func (c Call) Len() int { return c.count }

// Arg returns an argument, or nil if there are fewer.
func (c Call) Arg(i int) Value {
	if i > c.count {
		return nil
	}
	return c.machine.stack[c.at+i]
}

// Text returns an argument as a string. It raises an error unless that is a string or a number.
func (c Call) Text(i int) string {
	text, ok := c.machine.toText(c.Arg(i))
	c.checkType(ok, i, "string")
	return text
}

// Number returns an argument as a number. It raises an error unless that is a number, or a string that contains one.
func (c Call) Number(i int) float64 {
	c.Spend(nodeSteps)
	n, ok := c.machine.toNumber(c.Arg(i))
	c.checkType(ok, i, "number")
	return n
}

// Return appends results. New strings and tables must come from the methods of c, which account for their memory.
func (c Call) Return(values ...Value) { c.machine.stack = append(c.machine.stack, values...) }

// NewString returns text as a value.
func (c Call) NewString(text string) Value {
	c.Spend(objectSteps)
	c.machine.pin(len(text))
	return text
}

// NewList returns a table with the given elements. It keeps the slice.
func (c Call) NewList(elements []Value) *Table {
	c.Spend(objectSteps)
	c.machine.pin(tableBytes(len(elements), 0))
	return &Table{array: elements}
}

// NewRecord returns a table with one field.
func (c Call) NewRecord(name, text string) *Table {
	c.Spend(objectSteps)
	c.machine.pin(tableBytes(0, 1) + len(text))
	return &Table{entries: []entry{{name, text}}}
}

// Raise raises an error that the script can catch.
func (c Call) Raise(v Value) { panic(&Error{Value: v, Line: c.machine.line}) }

// Abort ends the script with err.
func (c Call) Abort(err error) { panic(abort{err}) }

func (c Call) errorf(format string, args ...any) {
	c.machine.raiseAt(c.callerLine(1), fmt.Sprintf(format, args...))
}

// callerLine returns the line of the caller at a level from 1, or 0.
func (c Call) callerLine(level int) int {
	callers := c.machine.callers
	if level > len(callers) {
		return 0
	}
	return callers[len(callers)-level]
}

func (c Call) check(ok bool, i int, problem string) {
	if !ok {
		c.errorf("bad argument #%d to '%s' (%s)", i, c.machine.function.name, problem)
	}
}

func (c Call) checkType(ok bool, i int, expected string) {
	switch {
	case ok:
	case i > c.count:
		c.check(false, i, expected+" expected, got no value")
	default:
		c.check(false, i, expected+" expected, got "+typeName(c.Arg(i)))
	}
}

// returnOneOfMany is like [Call.Return] in a function whose input determines the number of results.
func (c Call) returnOneOfMany(v Value) {
	if c.count+c.results() >= maxResults {
		c.errorf("too many results to unpack")
	}
	c.Return(v)
	c.machine.allocate(valueBytes)
}

// results returns how many results there are so far.
func (c Call) results() int { return len(c.machine.stack) - c.at - 1 - c.count }

// argsFrom returns the arguments from the ith on.
func (c Call) argsFrom(i int) []Value { return c.machine.stack[c.at+i : c.at+1+c.count] }

// value returns an argument that may be nil, but not missing.
func (c Call) value(i int) Value {
	c.check(i <= c.count, i, "value expected")
	return c.Arg(i)
}

// table returns the first argument.
func (c Call) table() *Table {
	t, ok := c.Arg(1).(*Table)
	c.checkType(ok, 1, "table")
	return t
}

func (c Call) function(i int) *Function {
	f, ok := c.Arg(i).(*Function)
	c.checkType(ok, i, "function")
	return f
}

// integer returns an argument as C's int.
func (c Call) integer(i int) int { return int(int32(ToInteger(c.Number(i)))) }

func (c Call) optionalInteger(i, fallback int) int {
	if c.Arg(i) == nil {
		return fallback
	}
	return c.integer(i)
}

// substring returns a copy of a part of another string.
func (c Call) substring(text string) string {
	c.Spend(objectSteps)
	c.machine.allocate(len(text))
	return strings.Clone(text)
}

func (c Call) newBuffer() *buffer { return &buffer{machine: c.machine} }

// pushTable returns a new table as the next result, where measurements see it while it is filled.
func (c Call) pushTable() *Table {
	c.Spend(objectSteps)
	c.machine.allocate(objectBytes)
	t := new(Table)
	c.Return(t)
	return t
}

// pop removes and returns the last result.
func (c Call) pop() Value { return c.machine.popFirst(len(c.machine.stack) - 1) }
