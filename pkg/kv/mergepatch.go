package kv

import (
	"bytes"
	"fmt"
	"unicode/utf8"

	"understudy.example/pkg/problem"
)

// ParsePatch parses a JSON merge patch (RFC 7396) whose values are strings, or null for keys to
// delete. It is stricter than encoding/json, which accepts duplicate keys, invalid UTF-8 and half a
// surrogate pair, and loses data silently. Every error is a bad_request. It names the key or the
// byte, and says what would be correct.
func ParsePatch(text []byte) (map[string]*string, error) { return (&patchParser{text: text}).parse() }

func (p *patchParser) parse() (map[string]*string, error) {
	if err := CheckUTF8(p.text); err != nil {
		return nil, err
	}
	p.space()
	if !p.take('{') {
		return nil, invalidPatch("it is %s: a JSON object is wanted, for example {\"name\": \"Ada\"}", p.found())
	}
	out := map[string]*string{}
	p.space()
	for first := true; !p.take('}'); first = false {
		if !first && !p.take(',') {
			return nil, p.wanted("a comma or the closing brace")
		}
		if err := p.member(out); err != nil {
			return nil, err
		}
	}
	if p.space(); p.at < len(p.text) {
		return nil, invalidPatch("%s follows the JSON object at byte %d: send one object and nothing else", p.found(), p.at)
	}
	return out, nil
}

// CheckUTF8 returns an error that names the first byte that is not valid UTF-8.
func CheckUTF8(text []byte) error {
	if utf8.Valid(text) {
		return nil
	}
	at := 0
	for {
		r, size := utf8.DecodeRune(text[at:])
		if r == utf8.RuneError && size == 1 {
			return invalidPatch("byte %d is not UTF-8", at)
		}
		at += size
	}
}

func invalidPatch(format string, args ...any) error {
	return problem.Errorf(problem.BadRequest, "the JSON is not valid: %s", fmt.Sprintf(format, args...))
}

// patchParser is a position in the text of an object.
type patchParser struct {
	text   []byte
	at     int
	binary bool // a value may be {"base64": "…"}
}

// member parses a key and its value, with the white space around them.
func (p *patchParser) member(out map[string]*string) error {
	p.space()
	if p.peek() != '"' {
		return p.wanted("a key in double quotes")
	}
	key, err := p.str()
	if err != nil {
		return err
	}
	if _, twice := out[key]; twice {
		return invalidPatch("key %s is given twice", Quote(key))
	}
	if p.space(); !p.take(':') {
		return p.wanted("a colon after key " + Quote(key))
	}
	p.space()
	if out[key], err = p.value(key); err != nil {
		return err
	}
	p.space()
	return nil
}

// value parses a string, or null as nil.
func (p *patchParser) value(key string) (*string, error) {
	if p.peek() == '"' {
		s, err := p.str()
		return &s, err
	}
	if p.binary && p.peek() == '{' {
		return p.bytes(key)
	}
	if p.word("null") {
		p.at += len("null")
		return nil, nil
	}
	if what := p.found(); what != "the end" {
		return nil, invalidPatch("the value of key %s is %s: a value is a string in double quotes, or null to delete the key", Quote(key), what)
	}
	return nil, p.wanted("a value for key " + Quote(key))
}

// word reports whether the text continues with w as a whole word.
func (p *patchParser) word(w string) bool {
	rest, ok := bytes.CutPrefix(p.text[p.at:], []byte(w))
	return ok && (len(rest) == 0 || rest[0] < 'a' || rest[0] > 'z')
}

func (p *patchParser) space() {
	for p.at < len(p.text) {
		switch p.text[p.at] {
		case ' ', '\t', '\n', '\r':
			p.at++
		default:
			return
		}
	}
}

// peek returns the next byte, 0 at the end.
func (p *patchParser) peek() byte {
	if p.at == len(p.text) {
		return 0
	}
	return p.text[p.at]
}

func (p *patchParser) take(c byte) bool {
	if p.peek() != c {
		return false
	}
	p.at++
	return true
}

func (p *patchParser) wanted(what string) error {
	return invalidPatch("%s stands at byte %d: %s is wanted there", p.found(), p.at, what)
}

// found describes the next character for an error message.
func (p *patchParser) found() string {
	if p.at == len(p.text) {
		return "the end"
	}
	switch c := p.text[p.at]; {
	case c == '{':
		return "an object"
	case c == '[':
		return "an array"
	case c == '"':
		return "a string"
	case c == '-' || c >= '0' && c <= '9':
		return "a number"
	case p.word("true") || p.word("false"):
		return "a boolean"
	case p.word("null"):
		return "a null"
	}
	r, _ := utf8.DecodeRune(p.text[p.at:])
	return fmt.Sprintf("%q", r)
}
