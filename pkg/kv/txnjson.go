package kv

import (
	"encoding/base64"
	"slices"
	"strings"

	"understudy.example/pkg/problem"
)

// ParseTxn parses and validates a transaction in the HTTP API's JSON format:
//
//	{"if": [{"key": "a", "exists": false}], "then": [{"key": "a", "value": "1"}]}
//
// It is as strict as [ParsePatch] and also rejects unknown fields and null, because a misspelled or duplicated "if"
// would otherwise turn a conditional write into an unconditional one. Any error is a [problem.Error].
func ParseTxn(text []byte) (*Txn, error) {
	r, err := newJSONReader(text)
	if err != nil {
		return nil, err
	}

	p := &txnParser{jsonReader: r}
	err = p.fields([]string{"if", "then"}, func(name string) error {
		if name == "if" {
			return p.array(p.condition)
		}
		return p.array(p.change)
	})
	if err != nil {
		return nil, err
	}
	if err := p.end(); err != nil {
		return nil, err
	}

	if len(p.txn.Then) == 0 {
		return nil, problem.Errorf(problem.BadRequest,
			`transaction has no changes: add, for example, "then": [{"key": "name", "value": "Ada"}]`)
	}
	return &p.txn, p.txn.Check()
}

// txnParser accumulates the parsed conditions and changes in txn.
type txnParser struct {
	*jsonReader
	txn Txn
}

// The valid fields of a condition and of a change.
var (
	conditionFields = []string{"key", "etag", "exists", "value", "base64"}
	changeFields    = []string{"key", "value", "base64", "increment", "delete", "ttl"}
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
		if op.TTL, err = ParseTTL(ttl); err != nil {
			return problem.Errorf(problem.BadRequest, "key %s has an %s", Quote(key), err)
		}
		delete(fields, "ttl")
	}
	if fields["delete"] == "false" {
		delete(fields, "delete")
	}
	switch delta, isIncrement := fields["increment"]; {
	case len(fields) != 1:
		return problem.Errorf(problem.BadRequest,
			`change to key %s requires exactly one of value, base64, increment and "delete": true`, Quote(key))
	case fields["delete"] == "true":
		op.Kind = OpDelete
	case isIncrement:
		op.Increment = true
		op.Value = delta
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
	err = p.fields(names, func(name string) (err error) {
		if name == "exists" || name == "delete" {
			fields[name], err = p.read("true or false", 't', 'f')
		} else {
			fields[name], err = p.read("a string", '"')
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

// fields parses an object in which each of names may appear at most once. It calls value to parse each field's value.
func (p *txnParser) fields(names []string, value func(name string) error) error {
	seen := make([]bool, len(names))
	return p.object("an object", func(name string) error {
		i := slices.Index(names, name)
		switch {
		case i < 0:
			return invalidJSON("unknown field %s at byte %d: valid fields are %s",
				Quote(name), p.offset(), strings.Join(names, ", "))
		case seen[i]:
			return invalidJSON("duplicate field %s at byte %d", Quote(name), p.offset())
		}

		seen[i] = true
		return value(name)
	})
}
