package lua

import "strings"

const (
	maxCaptures = 32
	// noMatch is returned in place of the end of a match.
	noMatch = -1
)

// matcher matches a pattern by backtracking. See https://www.lua.org/manual/5.1/manual.html#5.4.1. As in Lua, a malformed
// part of a pattern is an error only once it is reached.
type matcher struct {
	Call
	text       string
	pattern    string
	isAnchored bool

	start, end int // of the latest match
	captures   []capture
}

type capture struct {
	start, end int
	isOpen     bool
	isPosition bool
}

func newMatcher(c Call, text, pattern string) *matcher {
	c.Spend(objectSteps)
	m := &matcher{Call: c, text: text}
	m.pattern, m.isAnchored = strings.CutPrefix(c.machine.beforeZero(pattern), "^")
	return m
}

// search reports whether there is a match that starts at or after an index.
func (m *matcher) search(from int) bool {
	for m.start = from; m.start <= len(m.text); m.start++ {
		m.captures = m.captures[:0]
		m.end = m.match(m.start, m.pattern, 0)
		if m.end != noMatch || m.isAnchored {
			return m.end != noMatch
		}
	}
	return false
}

// capture returns a capture of the latest match. Without any, the first is the whole match.
func (m *matcher) capture(i int) Value {
	switch {
	case i == 0 && len(m.captures) == 0:
		return m.substring(m.text[m.start:m.end])
	case i >= len(m.captures):
		m.errorf("invalid capture index")
	case m.captures[i].isOpen:
		m.errorf("unfinished capture")
	case m.captures[i].isPosition:
		return float64(m.captures[i].start + 1)
	}
	return m.substring(m.text[m.captures[i].start:m.captures[i].end])
}

func (m *matcher) returnCaptures() {
	for i := range max(1, len(m.captures)) {
		m.Return(m.capture(i))
	}
}

// match matches the rest of the pattern at an index of the text, and returns the end.
func (m *matcher) match(at int, pattern string, depth int) int {
	checkNesting(depth)
	for pattern != "" && at != noMatch {
		m.Spend(2 * nodeSteps)
		switch {
		case pattern[0] == '(':
			return m.openCapture(at, pattern[1:], depth+1)
		case pattern[0] == ')':
			return m.closeCapture(at, pattern[1:], depth+1)
		case pattern == "$":
			return endIf(at == len(m.text), at)

		case strings.HasPrefix(pattern, "%b"):
			at, pattern = m.matchBalanced(at, pattern[2:])
		case strings.HasPrefix(pattern, "%f"):
			at, pattern = m.matchFrontier(at, pattern[2:])
		case pattern[0] == '%' && isDigit(byteAt(pattern, 1)):
			at, pattern = m.matchCapture(at, int(pattern[1])-'1'), pattern[2:]

		default:
			class, rest := m.cutClass(pattern)
			switch byteAt(rest, 0) {
			case '?':
				return m.matchLongest(at, class, 0, 1, rest[1:], depth+1)
			case '*':
				return m.matchLongest(at, class, 0, len(m.text), rest[1:], depth+1)
			case '+':
				return m.matchLongest(at, class, 1, len(m.text), rest[1:], depth+1)
			case '-':
				return m.matchShortest(at, class, rest[1:], depth+1)
			}
			at, pattern = endIf(m.hasClass(at, class), at+1), rest
		}
	}
	return at
}

func endIf(matches bool, end int) int {
	if matches {
		return end
	}
	return noMatch
}

func (m *matcher) matchLongest(at int, class string, fewest, most int, rest string, depth int) int {
	count := 0
	for count < most && m.hasClass(at+count, class) {
		count++
	}

	for ; count >= fewest; count-- {
		if end := m.match(at+count, rest, depth); end != noMatch {
			return end
		}
	}
	return noMatch
}

func (m *matcher) matchShortest(at int, class, rest string, depth int) int {
	for ; ; at++ {
		if end := m.match(at, rest, depth); end != noMatch || !m.hasClass(at, class) {
			return end
		}
	}
}

func (m *matcher) openCapture(at int, rest string, depth int) int {
	if len(m.captures) == maxCaptures {
		m.errorf("too many captures")
	}

	rest, isPosition := strings.CutPrefix(rest, ")")
	m.captures = append(m.captures, capture{start: at, isOpen: !isPosition, isPosition: isPosition})
	end := m.match(at, rest, depth)
	if end == noMatch {
		m.captures = m.captures[:len(m.captures)-1]
	}
	return end
}

func (m *matcher) closeCapture(at int, rest string, depth int) int {
	i := len(m.captures) - 1
	for i >= 0 && !m.captures[i].isOpen {
		i--
	}
	if i < 0 {
		m.errorf("invalid pattern capture")
	}

	m.captures[i].end = at
	m.captures[i].isOpen = false
	end := m.match(at, rest, depth)
	m.captures[i].isOpen = end == noMatch
	return end
}

// matchCapture matches a back reference.
func (m *matcher) matchCapture(at, i int) int {
	if i < 0 || i >= len(m.captures) || m.captures[i].isOpen {
		m.errorf("invalid capture index")
	}
	c := m.captures[i]
	return endIf(!c.isPosition && m.machine.hasPrefix(m.text[at:], m.text[c.start:c.end]), at+c.end-c.start)
}

func (m *matcher) matchBalanced(at int, pattern string) (end int, rest string) {
	if len(pattern) < 2 {
		m.errorf("unbalanced pattern")
	}
	opening, closing := pattern[0], pattern[1]
	if byteAt(m.text, at) != opening {
		return noMatch, ""
	}

	open := 1
	for at++; at < len(m.text) && open > 0; at++ {
		m.Spend(2)
		switch m.text[at] {
		case closing:
			open--
		case opening:
			open++
		}
	}
	return endIf(open == 0, at), pattern[2:]
}

func (m *matcher) matchFrontier(at int, pattern string) (end int, rest string) {
	if !strings.HasPrefix(pattern, "[") {
		m.errorf("missing '[' after '%%f' in pattern")
	}
	set, rest := m.cutClass(pattern)
	m.Spend(2 * len(set))
	return endIf(!inSet(byteAt(m.text, at-1), set) && inSet(byteAt(m.text, at), set), at), rest
}

// cutClass splits the character class off the start of a pattern.
func (m *matcher) cutClass(pattern string) (class, rest string) {
	last := 0
	switch pattern[0] {
	case '%':
		last = 1
	case '[':
		first := 1
		if byteAt(pattern, 1) == '^' {
			first = 2
		}
		for last = first; last < len(pattern) && (last == first || pattern[last] != ']'); last++ {
			if pattern[last] == '%' {
				last++
			}
		}
	}

	m.Spend(last)
	if last >= len(pattern) {
		m.errorf("malformed pattern (ends with '%%' or lacks ']')")
	}
	return pattern[:last+1], pattern[last+1:]
}

// hasClass reports whether the text has a byte of the class at an index.
func (m *matcher) hasClass(at int, class string) bool {
	if at >= len(m.text) {
		return false
	}

	m.Spend(nodeSteps)
	switch b := m.text[at]; class[0] {
	case '.':
		return true
	case '%':
		return inNamedClass(b, class[1])
	case '[':
		m.Spend(nodeSteps + len(class))
		return inSet(b, class)
	default:
		return b == class[0]
	}
}

// inSet reports whether b is in a set, which includes its brackets.
func inSet(b byte, set string) bool {
	items, isNegated := strings.CutPrefix(set[1:], "^")
	found := false
	for len(items) > len("]") && !found {
		switch {
		case items[0] == '%':
			found, items = inNamedClass(b, items[1]), items[2:]
		case items[1] == '-' && len(items) >= len("a-z]"):
			found, items = items[0] <= b && b <= items[2], items[3:]
		default:
			found, items = b == items[0], items[1:]
		}
	}
	return found != isNegated
}

// lowerCaseBit distinguishes the cases of an ASCII letter.
const lowerCaseBit = 0x20

// inNamedClass reports whether b is in the class that a percent sign and name denote.
func inNamedClass(b, name byte) bool {
	var found bool
	switch name | lowerCaseBit {
	case 'a':
		found = isLetter(b)
	case 'c':
		found = b < ' ' || b == 0x7f
	case 'd':
		found = isDigit(b)
	case 'l':
		found = 'a' <= b && b <= 'z'
	case 'p':
		found = ' ' < b && b < 0x7f && !isLetter(b) && !isDigit(b)
	case 's':
		found = strings.IndexByte(whitespace, b) >= 0
	case 'u':
		found = 'A' <= b && b <= 'Z'
	case 'w':
		found = isLetter(b) || isDigit(b)
	case 'x':
		found = isDigit(b) || (isLetter(b) && b|lowerCaseBit <= 'f')
	case 'z':
		found = b == 0
	default:
		return b == name
	}
	return found == (name&lowerCaseBit != 0)
}

func isDigit(b byte) bool { return '0' <= b && b <= '9' }

func isLetter(b byte) bool { return 'a' <= b|lowerCaseBit && b|lowerCaseBit <= 'z' }

// byteAt returns text[i], or 0 if i is out of range.
func byteAt(text string, i int) byte {
	if i < 0 || i >= len(text) {
		return 0
	}
	return text[i]
}
