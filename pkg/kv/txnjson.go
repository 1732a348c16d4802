package kv

import (
	"encoding/base64"
	"slices"
	"strconv"
	"strings"
	"time"

	"understudy.example/pkg/problem"
)

// ParseTxn parses and validates a transaction in the HTTP API's JSON format:
//
//	{"if": [{"key": "a", "exists": false}], "then": [{"key": "a", "value": "1"}]}
//
// It is as strict as [ParsePatch] and also rejects unknown fields and null, because a misspelled or duplicated "if"
// would otherwise turn a conditional write into an unconditional one. Any error is a [problem.Error].
func ParseTxn(text []byte) (*Txn, error) {
	if err := CheckUTF8(text); err != nil {
		return nil, err
	}
	p := &txnParser{patchParser: patchParser{text: text}}
	err := p.object([]string{"if", "then"}, func(name string) error {
		if name == "if" {
			return p.array(p.condition)
		}
		return p.array(p.change)
	})
	if err != nil {
		return nil, err
	}
	p.skipSpace()
	if p.pos < len(text) {
		return nil, p.expected("end of input")
	}
	if len(p.txn.Then) == 0 {
		return nil, problem.Errorf(problem.BadRequest,
			`transaction has no changes: add, for example, "then": [{"key": "name", "value": "Ada"}]`)
	}
	return &p.txn, p.txn.Check()
}

// txnParser accumulates the parsed conditions and changes in txn.
type txnParser struct {
	patchParser
	txn Txn
}

// The valid fields of a condition and of a change.
var (
	conditionFields = []string{"key", "etag", "exists", "value", "base64"}
	changeFields    = []string{"key", "value", "base64", "delete", "ttl"}
)

// condition parses an element of "if".
func (p *txnParser) condition() error {
	key, fields, err := p.item(conditionFields)
	if err != nil {
		return err
	}
	if len(fields) != 1 {
		return problem.Errorf(problem.BadRequest,
			"condition for key %s requires exactly one of etag, exists, value and base64", Quote(key))
	}
	c := Cond{Key: key, Target: TargetValue, Operator: Equal}
	switch tag, hasTag := fields["etag"]; {
	case hasTag:
		revision, err := ParseRevision(strings.Trim(tag, `"`))
		if err != nil || revision == 0 {
			return problem.Errorf(problem.BadRequest,
				`key %s has invalid etag %s: expected a revision such as "1042", with or without ETag quotes`,
				Quote(key), Quote(tag))
		}
		c.Target, c.Numbers = TargetMod, []uint64{uint64(revision)}
	case fields["exists"] == "true":
		c = Exists(key)
	case fields["exists"] == "false":
		c = Absent(key)
	default:
		c.Value, err = decodeValue(key, fields)
	}
	p.txn.If = append(p.txn.If, c)
	return err
}

// change parses an element of "then".
func (p *txnParser) change() error {
	key, fields, err := p.item(changeFields)
	if err != nil {
		return err
	}
	op := Op{Kind: OpPut, Key: key}
	if ttl, ok := fields["ttl"]; ok {
		if op.TTL, err = time.ParseDuration(ttl); err != nil || op.TTL == 0 {
			return problem.Errorf(problem.BadRequest,
				"key %s has invalid ttl %s: expected whole seconds, such as 30s or 10m", Quote(key), Quote(ttl))
		}
		delete(fields, "ttl")
	}
	if fields["delete"] == "false" {
		delete(fields, "delete")
	}
	switch {
	case len(fields) != 1:
		return problem.Errorf(problem.BadRequest,
			`change to key %s requires exactly one of value, base64 and "delete": true`, Quote(key))
	case fields["delete"] == "true":
		op.Kind = OpDelete
	default:
		op.Value, err = decodeValue(key, fields)
	}
	p.txn.Then = append(p.txn.Then, op)
	return err
}

// decodeValue returns the value held in an item's "value" or "base64" field.
func decodeValue(key string, fields map[string]string) (string, error) {
	encoded, isEncoded := fields["base64"]
	if !isEncoded {
		return fields["value"], nil
	}
	value, err := base64.StdEncoding.DecodeString(encoded)
	if err != nil {
		return "", problem.Errorf(problem.BadRequest,
			`invalid base64 for key %s: expected the characters A-Z, a-z, 0-9, + and /, padded with "="`, Quote(key))
	}
	return string(value), nil
}

// item parses a condition or change, and returns its key and its remaining fields as text.
func (p *txnParser) item(names []string) (key string, fields map[string]string, err error) {
	fields = map[string]string{}
	err = p.object(names, func(name string) (err error) {
		switch {
		case name == "exists" || name == "delete":
			fields[name], err = p.boolean()
		case p.peek() == '"':
			fields[name], err = p.str()
		default:
			err = p.expected("a string")
		}
		return err
	})
	if err != nil {
		return "", nil, err
	}
	key, err = ParseKeyText(fields["key"])
	delete(fields, "key")
	return key, fields, err
}

// boolean parses true or false and returns it as text.
func (p *txnParser) boolean() (string, error) {
	word := strconv.FormatBool(p.peek() == 't')
	if !p.atWord(word) {
		return "", p.expected("true or false")
	}
	p.pos += len(word)
	return word, nil
}

// object parses an object in which each of names may appear at most once. It calls value to parse each field's value.
func (p *txnParser) object(names []string, value func(name string) error) error {
	seen := make([]bool, len(names))
	return p.sequence('{', '}', "an object", func() error {
		start := p.pos
		if p.peek() != '"' {
			return p.expected("a field name in double quotes")
		}
		name, err := p.str()
		if err != nil {
			return err
		}
		i := slices.Index(names, name)
		switch {
		case i < 0:
			return invalidPatch("unknown field %s at byte %d: valid fields are %s",
				Quote(name), start, strings.Join(names, ", "))
		case seen[i]:
			return invalidPatch("duplicate field %s at byte %d", Quote(name), start)
		}
		seen[i] = true
		p.skipSpace()
		if !p.consume(':') {
			return p.expected("a colon")
		}
		p.skipSpace()
		return value(name)
	})
}

func (p *txnParser) array(element func() error) error {
	return p.sequence('[', ']', "an array", element)
}

// sequence parses comma-separated elements between the opening and closing delimiters. what describes the sequence in
// error messages.
func (p *txnParser) sequence(opening, closing byte, what string, element func() error) error {
	p.skipSpace()
	if !p.consume(opening) {
		return p.expected(what)
	}
	p.skipSpace()
	for first := true; !p.consume(closing); first = false {
		if !first && !p.consume(',') {
			return p.expected("a comma or " + string(rune(closing)))
		}
		p.skipSpace()
		if err := element(); err != nil {
			return err
		}
		p.skipSpace()
	}
	return nil
}
