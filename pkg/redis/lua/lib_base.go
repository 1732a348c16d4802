package lua

import (
	"errors"
	"slices"
	"strconv"
	"strings"
)

// This file implements https://www.lua.org/manual/5.1/manual.html#5.1.

func baseLibrary() Fields {
	return Fields{
		"_G":       false, // set for each machine
		"_VERSION": "Lua 5.1",

		"assert":         assert,
		"collectgarbage": collectGarbage,
		"error":          raiseError,
		"gcinfo":         func(c Call) { c.Return(float64(c.machine.liveBytes() >> 10)) },
		"getmetatable":   getMetatable,
		"ipairs":         iterating(nextElement, 0.0),
		"next":           next,
		"pairs":          iterating(next, nil),
		"pcall":          ProtectedCall(func(raised Value) Value { return raised }),
		"rawequal":       func(c Call) { c.Return(c.machine.rawEqual(c.value(1), c.value(2))) },
		"rawget":         func(c Call) { c.Return(c.machine.rawGet(c.table(), c.value(2))) },
		"rawset":         rawSet,
		"select":         selectArguments,
		"setmetatable":   setMetatable,
		"tonumber":       convertToNumber,
		"tostring":       convertToString,
		"type":           func(c Call) { c.Return(typeName(c.value(1))) },
		"unpack":         unpack,
		"xpcall":         callWithHandler,

		"bit":      bitLibrary(),
		"cjson":    jsonLibrary(),
		"cmsgpack": msgpackLibrary(),
		"math":     mathLibrary(),
		"string":   stringLibrary(),
		"struct":   structLibrary(),
		"table":    tableLibrary(),
	}
}

// rejectGlobal is the __index metamethod of the global variables.
func rejectGlobal(c Call) {
	name := c.Text(2)
	if slices.Contains([]string{"coroutine", "getfenv", "load", "loadstring", "newproxy", "os", "setfenv"}, name) {
		c.Abort(UnsupportedError(name))
	}
	c.errorf("Script attempted to access nonexistent global variable '%s'", name)
}

func assert(c Call) {
	switch {
	case isTrue(c.value(1)):
		c.Return(c.argsFrom(1)...)
	case c.Arg(2) == nil:
		c.errorf("assertion failed!")
	default:
		c.errorf("%s", c.Text(2))
	}
}

// collectGarbage leaves the collecting to Go.
func collectGarbage(c Call) {
	switch c.Arg(1) {
	case nil, "collect", "stop", "restart":
		c.Return(0.0)
	case "setpause", "setstepmul":
		c.Return(200.0)
	case "step":
		c.Return(true)
	case "count":
		c.Return(float64(c.machine.liveBytes()) / 1024)
	default:
		c.check(false, 1, "invalid option")
	}
}

func raiseError(c Call) {
	level := c.optionalInteger(2, 1)
	if message, ok := c.machine.toText(c.Arg(1)); ok && level > 0 {
		c.machine.raiseAt(c.callerLine(level), message)
	}
	c.Raise(c.Arg(1))
}

// ProtectedCall returns a pcall function that passes the errors that it catches through convert.
func ProtectedCall(convert func(raised Value) Value) func(Call) {
	return func(c Call) {
		c.Return(true, c.value(1))
		at := len(c.machine.stack) - 1
		c.machine.allocate(c.count * valueBytes)
		c.Return(c.argsFrom(2)...)

		if raised := c.machine.protectedCall(at); raised != nil {
			c.pop()
			c.Return(false, convert(raised.Value))
		}
	}
}

// callWithHandler implements xpcall. It calls the handler after unwinding, which only a debug library could observe.
func callWithHandler(c Call) {
	m := c.machine
	handler, isFunction := c.value(2).(*Function)
	c.Return(true, c.Arg(1))
	at := len(m.stack) - 1

	raised := m.protectedCall(at)
	if raised == nil {
		return
	}

	// The handler also handles its own errors.
	m.stack[at-1] = false
	for i := 0; isFunction && i < maxNativeDepth; i++ {
		c.Return(handler, raised.Value)
		if raised = m.protectedCall(at); raised == nil {
			m.setTop(at + 1)
			return
		}
	}
	c.Return("error in error handling")
}

func getMetatable(c Call) {
	switch meta := c.machine.metatable(c.value(1)); {
	case meta == nil:
		c.Return(nil)
	case meta.Get("__metatable") != nil:
		c.Return(meta.Get("__metatable"))
	default:
		c.Return(meta)
	}
}

func setMetatable(c Call) {
	t := c.table()
	meta, isTable := c.value(2).(*Table)
	c.check(isTable || c.Arg(2) == nil, 2, "nil or table expected")
	if c.machine.metamethod(t, "__metatable") != nil {
		c.errorf("cannot change a protected metatable")
	}

	c.machine.checkWritable(t)
	t.meta = meta
	c.Return(t)
}

func rawSet(c Call) {
	c.machine.rawSet(c.table(), c.value(2), c.value(3))
	c.Return(c.Arg(1))
}

// iterating returns a function that begins a generic for loop over a table.
func iterating(step func(Call), start Value) func(Call) {
	iterator := &Function{name: "(for generator)", native: step}
	return func(c Call) { c.Return(iterator, c.table(), start) }
}

func next(c Call) {
	t := c.table()
	c.machine.spendOnKey(t, c.Arg(2))
	cursor, ok := t.cursorAfter(c.Arg(2))
	if !ok {
		c.errorf("invalid key to 'next'")
	}

	if e, _ := c.machine.nextEntry(t, cursor); e.key != nil {
		c.Return(e.key, e.value)
	} else {
		c.Return(nil)
	}
}

func nextElement(c Call) {
	i := c.integer(2) + 1
	if v := c.table().At(i); v != nil {
		c.Return(float64(i), v)
	}
}

func selectArguments(c Call) {
	if text, ok := c.Arg(1).(string); ok && strings.HasPrefix(text, "#") {
		c.Return(float64(c.count - 1))
		return
	}

	i := min(c.integer(1), c.count)
	if i < 0 {
		i += c.count
	}
	c.check(i >= 1, 1, "index out of range")
	c.Return(c.argsFrom(i + 1)...)
}

func unpack(c Call) {
	t := c.table()
	first, last := c.optionalInteger(2, 1), c.optionalInteger(3, c.machine.border(t))
	for i := range int64(last) - int64(first) + 1 {
		c.returnOneOfMany(t.At(first + int(i)))
	}
}

func convertToNumber(c Call) {
	n, ok := c.machine.toNumber(c.value(1))
	if base := c.optionalInteger(2, 10); base != 10 {
		c.check(2 <= base && base <= 36, 2, "base out of range")
		n, ok = parseUnsigned(c.Text(1), base)
	}

	if ok {
		c.Return(n)
	} else {
		c.Return(nil)
	}
}

// parseUnsigned accepts what C's strtoul does.
func parseUnsigned(text string, base int) (_ float64, ok bool) {
	text, isNegative := strings.CutPrefix(strings.Trim(beforeZero(text), whitespace), "-")
	if !isNegative {
		text = strings.TrimPrefix(text, "+")
	}
	if base == 16 && len(text) > 2 && strings.EqualFold(text[:2], "0x") {
		text = text[2:]
	}

	n, err := strconv.ParseUint(text, base, 64)
	if errors.Is(err, strconv.ErrRange) { // It stopped at the overflow.
		digits := "0123456789abcdefghijklmnopqrstuvwxyz"[:base]
		return float64(n), strings.Trim(text, digits+strings.ToUpper(digits)) == ""
	}
	if isNegative {
		n = -n
	}
	return float64(n), err == nil
}

func convertToString(c Call) {
	v := c.value(1)
	if handler := c.machine.metamethod(v, "__tostring"); handler != nil {
		c.Return(c.machine.callValue(handler, v))
	} else {
		if _, isText := v.(string); !isText {
			c.Spend(formatSteps)
		}
		c.Return(describe(v))
	}
}
