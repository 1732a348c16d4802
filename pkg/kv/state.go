package kv

import (
	"encoding/base64"

	"understudy.example/pkg/problem"
)

// ParseState parses a map as JSON shows it. That is what [ParsePatch] takes, and a value may also be
// {"base64": "…"}. The keys of the result are bytes, not their [KeyText].
func ParseState(text []byte) (map[string]*string, error) {
	byText, err := (&patchParser{text: text, binary: true}).parse()
	if err != nil {
		return nil, err
	}
	state := make(map[string]*string, len(byText))
	for name, value := range byText {
		key, err := ParseKeyText(name)
		if err != nil {
			return nil, err
		}
		if _, twice := state[key]; twice {
			return nil, problem.Errorf(problem.BadRequest, "key %s is given twice, in different forms", Quote(key))
		}
		state[key] = value
	}
	return state, nil
}

// bytes parses {"base64": "…"}.
func (p *patchParser) bytes(key string) (*string, error) {
	next := func(c byte) bool { p.space(); return p.take(c) }
	text := func() (string, bool) {
		if p.space(); p.peek() != '"' {
			return "", false
		}
		s, err := p.str()
		return s, err == nil
	}
	p.take('{')
	if name, _ := text(); name == "base64" && next(':') {
		encoded, ok := text()
		if value, err := base64.StdEncoding.DecodeString(encoded); ok && err == nil && next('}') {
			return new(string(value)), nil
		}
	}
	return nil, invalidPatch(`the value of key %s is an object, but not {"base64": "…"} with bytes in base64: other JSON belongs in a string`, Quote(key))
}
