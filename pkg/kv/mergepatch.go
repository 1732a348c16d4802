package kv

import (
	"bytes"
	"encoding/base64"
	"fmt"
	"regexp"
	"strconv"
	"unicode/utf16"
	"unicode/utf8"

	"understudy.example/pkg/problem"
)

// ParsePatch parses a JSON merge patch (RFC 7396) whose values are strings, or null to delete a key. It is stricter
// than encoding/json, which silently loses data by accepting duplicate keys, invalid UTF-8 and unpaired surrogates. All
// errors have the code bad_request and report the offending key or byte offset and what was expected.
func ParsePatch(text []byte) (map[string]*string, error) { return (&patchParser{text: text}).parse() }

// ErrNestedValue is wrapped by the error of [ParseState] for a value that is an array or an arbitrary object.
var ErrNestedValue error = problem.Errorf(problem.BadRequest, "nested JSON")

// ParseState parses the JSON representation of a whole map. It is like [ParsePatch], but also accepts values of the
// form {"base64": "…"}, keeps numbers and booleans as their exact text, and decodes keys with [ParseKeyText].
func ParseState(text []byte) (map[string]*string, error) {
	byText, err := (&patchParser{text: text, isState: true}).parse()
	if err != nil {
		return nil, err
	}
	state := make(map[string]*string, len(byText))
	for name, value := range byText {
		key, err := ParseKeyText(name)
		if err != nil {
			return nil, err
		}
		if _, duplicate := state[key]; duplicate {
			return nil, problem.Errorf(problem.BadRequest, "duplicate key %s in different encodings", Quote(key))
		}
		state[key] = value
	}
	return state, nil
}

// CheckUTF8 returns an error with the offset of the first invalid byte if text is not valid UTF-8.
func CheckUTF8(text []byte) error {
	if utf8.Valid(text) {
		return nil
	}
	offset := 0
	for {
		r, size := utf8.DecodeRune(text[offset:])
		if r == utf8.RuneError && size == 1 {
			return invalidPatch("invalid UTF-8 at byte %d", offset)
		}
		offset += size
	}
}

func invalidPatch(format string, args ...any) error {
	return problem.Errorf(problem.BadRequest, "invalid JSON: %s", fmt.Sprintf(format, args...))
}

// patchParser parses one JSON object with string values.
type patchParser struct {
	text    []byte
	pos     int  // offset of the next byte
	isState bool // accept the additional values of ParseState
}

func (p *patchParser) parse() (map[string]*string, error) {
	if err := CheckUTF8(p.text); err != nil {
		return nil, err
	}
	p.skipSpace()
	if !p.consume('{') {
		return nil, invalidPatch("found %s, expected an object such as {\"name\": \"Ada\"}", p.describeNext())
	}
	out := map[string]*string{}
	p.skipSpace()
	for first := true; !p.consume('}'); first = false {
		if !first && !p.consume(',') {
			return nil, p.expected("a comma or the closing brace")
		}
		if err := p.member(out); err != nil {
			return nil, err
		}
	}
	p.skipSpace()
	if p.pos < len(p.text) {
		return nil, invalidPatch("found %s at byte %d after the top-level object",
			p.describeNext(), p.pos)
	}
	return out, nil
}

// member parses a key/value pair and the surrounding whitespace.
func (p *patchParser) member(out map[string]*string) error {
	p.skipSpace()
	if p.peek() != '"' {
		return p.expected("a key in double quotes")
	}
	key, err := p.str()
	if err != nil {
		return err
	}
	if _, duplicate := out[key]; duplicate {
		return invalidPatch("duplicate key %s", Quote(key))
	}
	p.skipSpace()
	if !p.consume(':') {
		return p.expected("a colon after key " + Quote(key))
	}
	p.skipSpace()
	out[key], err = p.value(key)
	if err != nil {
		return err
	}
	p.skipSpace()
	return nil
}

var numberOrBoolean = regexp.MustCompile(`^(true|false|-?(0|[1-9]\d*)(\.\d+)?([eE][+-]?\d+)?)`)

// value parses the value of key. It returns nil for null.
func (p *patchParser) value(key string) (*string, error) {
	if p.peek() == '"' {
		s, err := p.str()
		return &s, err
	}
	if p.isState && p.peek() == '{' {
		return p.base64Value(key)
	}
	if p.isState && p.peek() == '[' {
		return nil, fmt.Errorf("value of key %s is %w", Quote(key), ErrNestedValue)
	}
	if literal := numberOrBoolean.Find(p.text[p.pos:]); p.isState && literal != nil {
		p.pos += len(literal)
		return new(string(literal)), nil
	}
	if p.atWord("null") {
		p.pos += len("null")
		return nil, nil
	}
	if what := p.describeNext(); what != "end of input" {
		return nil, invalidPatch("value of key %s is %s: expected a string, or null to delete the key",
			Quote(key), what)
	}
	return nil, p.expected("a value for key " + Quote(key))
}

// base64Value parses {"base64": "…"}.
func (p *patchParser) base64Value(key string) (*string, error) {
	next := func(c byte) bool {
		p.skipSpace()
		return p.consume(c)
	}
	text := func() (string, bool) {
		p.skipSpace()
		if p.peek() != '"' {
			return "", false
		}
		s, err := p.str()
		return s, err == nil
	}
	p.consume('{')
	if name, _ := text(); name != "base64" {
		return nil, fmt.Errorf("value of key %s is %w", Quote(key), ErrNestedValue)
	}
	if next(':') {
		encoded, ok := text()
		if value, err := base64.StdEncoding.DecodeString(encoded); ok && err == nil && next('}') {
			return new(string(value)), nil
		}
	}
	return nil, invalidPatch(`value of key %s is an object, but not a valid {"base64": "…"}: `+
		`encode other JSON as a string`, Quote(key))
}

// str parses a string.
func (p *patchParser) str() (string, error) {
	start := p.pos + 1
	n := bytes.IndexByte(p.text[start:], '"')
	if n < 0 {
		return "", invalidPatch("unterminated string at byte %d", p.pos)
	}
	plain := p.text[start : start+n]
	if bytes.IndexByte(plain, '\\') < 0 {
		for i, c := range plain {
			if c < ' ' {
				return "", invalidPatch("control character in string at byte %d: escape it as \\u%04x",
					start+i, c)
			}
		}
		p.pos = start + n + 1
		return string(plain), nil
	}
	return p.escapedStr()
}

// escapedStr is the slow path of str for strings that contain escape sequences.
func (p *patchParser) escapedStr() (string, error) {
	start := p.pos
	p.pos++
	var out []byte
	for p.pos < len(p.text) {
		c := p.text[p.pos]
		switch {
		case c == '"':
			p.pos++
			return string(out), nil
		case c < ' ':
			return "", invalidPatch("control character in string at byte %d: escape it as \\u%04x",
				p.pos, c)
		case c == '\\':
			r, err := p.escape()
			if err != nil {
				return "", err
			}
			out = utf8.AppendRune(out, r)
		default:
			out = append(out, c)
			p.pos++
		}
	}
	return "", invalidPatch("unterminated string at byte %d", start)
}

// patchEscapes maps two-character escape sequences to the runes they denote.
var patchEscapes = map[byte]rune{
	'"': '"', '\\': '\\', '/': '/', 'b': '\b', 'f': '\f', 'n': '\n', 'r': '\r', 't': '\t',
}

// escape parses one escape sequence, or two if they form a surrogate pair.
func (p *patchParser) escape() (rune, error) {
	start := p.pos
	if p.pos+1 < len(p.text) {
		if r, ok := patchEscapes[p.text[p.pos+1]]; ok {
			p.pos += 2
			return r, nil
		}
	}
	r, ok := p.unicodeEscape()
	if !ok {
		return 0, invalidPatch("invalid escape sequence at byte %d", start)
	}
	if !utf16.IsSurrogate(r) {
		return r, nil
	}
	low, ok := p.unicodeEscape()
	if pair := utf16.DecodeRune(r, low); ok && pair != utf8.RuneError {
		return pair, nil
	}
	return 0, invalidPatch("unpaired surrogate at byte %d", start)
}

// unicodeEscape parses \uXXXX.
func (p *patchParser) unicodeEscape() (rune, bool) {
	const size = len(`\uXXXX`)
	if p.pos+size > len(p.text) || p.text[p.pos] != '\\' || p.text[p.pos+1] != 'u' {
		return 0, false
	}
	v, err := strconv.ParseUint(string(p.text[p.pos+2:p.pos+size]), 16, 16)
	if err != nil {
		return 0, false
	}
	p.pos += size
	return rune(v), true
}

// atWord reports whether the next token is the word w.
func (p *patchParser) atWord(w string) bool {
	rest, ok := bytes.CutPrefix(p.text[p.pos:], []byte(w))
	return ok && (len(rest) == 0 || rest[0] < 'a' || rest[0] > 'z')
}

func (p *patchParser) skipSpace() {
	for p.pos < len(p.text) {
		switch p.text[p.pos] {
		case ' ', '\t', '\n', '\r':
			p.pos++
		default:
			return
		}
	}
}

// peek returns the next byte, or 0 at the end of the input.
func (p *patchParser) peek() byte {
	if p.pos == len(p.text) {
		return 0
	}
	return p.text[p.pos]
}

// consume consumes the next byte if it is c, and reports whether it did.
func (p *patchParser) consume(c byte) bool {
	if p.peek() != c {
		return false
	}
	p.pos++
	return true
}

// expected returns a syntax error stating that what was expected at the current offset.
func (p *patchParser) expected(what string) error {
	return invalidPatch("found %s at byte %d, expected %s", p.describeNext(), p.pos, what)
}

// describeNext describes the next token for an error message.
func (p *patchParser) describeNext() string {
	if p.pos == len(p.text) {
		return "end of input"
	}
	switch c := p.text[p.pos]; {
	case c == '{':
		return "an object"
	case c == '[':
		return "an array"
	case c == '"':
		return "a string"
	case c == '-' || (c >= '0' && c <= '9'):
		return "a number"
	case p.atWord("true") || p.atWord("false"):
		return "a boolean"
	case p.atWord("null"):
		return "a null"
	}
	r, _ := utf8.DecodeRune(p.text[p.pos:])
	return fmt.Sprintf("%q", r)
}
