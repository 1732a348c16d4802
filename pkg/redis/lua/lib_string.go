package lua

import (
	"slices"
	"strings"
)

// This file implements https://www.lua.org/manual/5.1/manual.html#5.4, with format.go and pattern.go.

func stringLibrary() Fields {
	return Fields{
		"byte":    stringByte,
		"char":    stringChar,
		"dump":    Unsupported("string.dump"),
		"find":    stringFind,
		"format":  stringFormat,
		"gfind":   stringMatchAll,
		"gmatch":  stringMatchAll,
		"gsub":    stringReplace,
		"len":     func(c Call) { c.Return(float64(len(c.Text(1)))) },
		"lower":   transforming(changeCase('A', 'a')),
		"match":   stringMatch,
		"rep":     stringRepeat,
		"reverse": transforming(slices.Reverse[[]byte]),
		"sub":     stringSub,
		"upper":   transforming(changeCase('a', 'A')),
	}
}

// offset returns an optional argument as a position in text, from 0 to len(text)+1. A negative one counts from the end.
func (c Call) offset(i int, text string, fallback int) int {
	n := int64(fallback)
	if c.Arg(i) != nil {
		n = ToInteger(c.Number(i))
	}
	if n < 0 {
		n += int64(len(text)) + 1
	}
	return int(max(0, min(n, int64(len(text))+1)))
}

// between returns the bytes from one position to another, inclusive.
func between(text string, first, last int) string {
	start := max(first, 1) - 1
	return text[start:max(start, min(last, len(text)))]
}

func stringSub(c Call) {
	text := c.Text(1)
	c.checkType(c.Arg(2) != nil, 2, "number")
	c.Return(c.substring(between(text, c.offset(2, text, 1), c.offset(3, text, -1))))
}

func stringByte(c Call) {
	text := c.Text(1)
	first := c.offset(2, text, 1)
	text = between(text, first, c.offset(3, text, first))

	for _, b := range []byte(text) {
		c.returnOneOfMany(float64(b))
	}
}

func stringChar(c Call) {
	out := c.newBuffer()
	for i := 1; i <= c.count; i++ {
		code := c.integer(i)
		c.check(0 <= code && code <= 255, i, "invalid value")
		out.writeByte(byte(code))
	}
	c.Return(out.text())
}

func stringRepeat(c Call) {
	text, count := c.Text(1), max(0, c.integer(2))
	c.machine.allocate(int(min(int64(len(text))*int64(count), 2*maxMemory)))
	c.Return(strings.Repeat(text, count))
}

func transforming(transform func([]byte)) func(Call) {
	return func(c Call) {
		out := c.newBuffer()
		out.write(c.Text(1)) // The first write makes a single chunk.
		c.Spend(len(out.last))
		transform(out.last)
		c.Return(out.text())
	}
}

// changeCase maps the 26 ASCII letters that begin with from to those that begin with to.
func changeCase(from, to byte) func([]byte) {
	return func(text []byte) {
		for i, b := range text {
			if from <= b && b < from+26 {
				text[i] = b - from + to
			}
		}
	}
}

func stringFind(c Call) {
	text, pattern := c.Text(1), c.Text(2)
	from := max(c.offset(3, text, 1), 1) - 1

	if !isTrue(c.Arg(4)) {
		c.Spend(len(pattern))
	}
	if isTrue(c.Arg(4)) || !strings.ContainsAny(beforeZero(pattern), "^$*+?.([%-") {
		if i := c.machine.index(text[from:], pattern); i >= 0 {
			c.Return(float64(from+i+1), float64(from+i+len(pattern)))
		} else {
			c.Return(nil)
		}
		return
	}

	m := newMatcher(c, text, pattern)
	if !m.search(from) {
		c.Return(nil)
		return
	}
	c.Return(float64(m.start+1), float64(m.end))
	if len(m.captures) > 0 {
		m.returnCaptures()
	}
}

// index is like [strings.Index], which can take quadratic time for a long needle, but counts its work.
func (m *Machine) index(text, needle string) int {
	head := needle[:min(len(needle), 32)]
	for at := 0; ; at++ {
		skipped := strings.Index(text[at:], head)
		if skipped < 0 {
			m.spendOnSearch(text[at:], head)
			return -1
		}

		m.spendOnSearch(text[at:at+skipped], head)
		at += skipped
		if m.hasPrefix(text[at:], needle) {
			return at
		}
	}
}

// spendOnSearch counts a search that has skipped text. It is slower where the needle's first byte is frequent.
func (m *Machine) spendOnSearch(text, needle string) {
	candidates := 0
	if len(needle) > 1 {
		candidates = strings.Count(text, needle[:1])
	}
	m.spend(operatorSteps + len(text)/(2*scannedBytesPerStep) + min(candidates*nodeSteps, len(text)/2))
}

func stringMatch(c Call) {
	text := c.Text(1)
	if m := newMatcher(c, text, c.Text(2)); m.search(max(c.offset(3, text, 1), 1) - 1) {
		m.returnCaptures()
	} else {
		c.Return(nil)
	}
}

func stringMatchAll(c Call) {
	text, pattern := c.Text(1), c.Text(2)
	from := 0
	step := func(c Call) {
		m := &matcher{Call: c, text: text, pattern: c.machine.beforeZero(pattern)} // Here, ^ is not an anchor.
		if m.search(from) {
			from = max(m.end, m.start+1)
			m.returnCaptures()
		}
	}

	// The upvalues only show measurements what step keeps alive.
	c.machine.allocate(3 * objectBytes)
	c.Return(&Function{name: "(for generator)", native: step, upvalues: []*cell{{value: text}, {value: pattern}}})
}

func stringReplace(c Call) {
	text := c.Text(1)
	m := newMatcher(c, text, c.Text(2))
	switch c.Arg(3).(type) {
	case string, float64, *Table, *Function:
	default:
		c.check(false, 3, "string/function/table expected")
	}

	limit := c.optionalInteger(4, len(text)+1)
	if m.isAnchored {
		limit = min(limit, 1)
	}

	out := c.newBuffer()
	count, copied := 0, 0
	for from := 0; count < limit && m.search(from); from = max(m.end, m.start+1) {
		out.write(text[copied:m.start])
		m.writeReplacement(out, c.Arg(3))
		copied = m.end
		count++
	}

	out.write(text[copied:])
	c.Return(out.text(), float64(count))
}

func (m *matcher) writeReplacement(out *buffer, replacement Value) {
	var result Value
	switch replacement.(type) {
	case *Table:
		result = m.machine.get(replacement, m.capture(0))
	case *Function:
		at := len(m.machine.stack)
		m.Return(replacement)
		m.returnCaptures()
		m.machine.call(at)
		result = m.machine.popFirst(at)
	default:
		template, _ := m.machine.toText(replacement)
		m.expand(out, template)
		return
	}

	switch text, ok := m.machine.toText(result); {
	case ok:
		out.write(text)
	case !isTrue(result):
		out.write(m.text[m.start:m.end])
	default:
		m.errorf("invalid replacement value (a %s)", typeName(result))
	}
}

// expand writes a template in which %0 to %9 stand for the captures.
func (m *matcher) expand(out *buffer, template string) {
	for {
		literal, rest, found := strings.Cut(template, "%")
		out.write(literal)
		if !found {
			return
		}

		switch escaped := byteAt(rest, 0); {
		case escaped == '0':
			out.write(m.text[m.start:m.end])
		case isDigit(escaped):
			text, _ := m.machine.toText(m.capture(int(escaped - '1')))
			out.write(text)
		default:
			out.writeByte(escaped)
		}
		template = rest[min(1, len(rest)):]
	}
}
