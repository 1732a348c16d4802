package store

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"
	"strings"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
)

// Profile says which keys of a map can be updated. It is part of the replicated state
// and immutable. Records and snapshots store its original text, because a newly encoded
// one could exceed the size limit.
//
// Its JSON is {"initial": {KEY: VALUE…}, "read_only": [KEY…], "other_keys": "allow" or
// "refuse"}. All parts are optional. Keys in read_only can be neither set nor deleted.
// With "refuse", keys outside initial cannot be updated either; "allow" is the default.
type Profile struct {
	text       []byte
	initial    map[string]string
	readOnly   map[string]bool
	refuseRest bool
}

// profileDocument is the JSON form of a profile.
type profileDocument struct {
	Initial   json.RawMessage `json:"initial"`
	ReadOnly  []string        `json:"read_only"`
	OtherKeys string          `json:"other_keys"`
}

// Values of other_keys.
const (
	allowOthers  = "allow"
	refuseOthers = "refuse"
)

// ParseProfile parses the JSON of a profile, at most MaxProfile bytes. It refuses
// unknown fields, values that are not strings, and invalid keys.
func ParseProfile(text []byte) (*Profile, error) {
	if len(text) > MaxProfile {
		return nil, fmt.Errorf("the profile has %d bytes: at most %d are possible", len(text), MaxProfile)
	}
	doc, err := parseDocument(text)
	if err != nil {
		return nil, fmt.Errorf("the profile is not valid: %w", err)
	}
	p := &Profile{text: bytes.Clone(text), initial: map[string]string{}, readOnly: map[string]bool{}}
	if err := p.setInitial(doc.Initial); err != nil {
		return nil, fmt.Errorf("the profile is not valid: initial: %w", err)
	}
	for _, text := range doc.ReadOnly {
		key, err := kv.ParseKeyText(text)
		if err != nil {
			return nil, fmt.Errorf("the profile is not valid: read_only: %w", err)
		}
		p.readOnly[key] = true
	}
	switch doc.OtherKeys {
	case "", allowOthers:
	case refuseOthers:
		p.refuseRest = true
	default:
		return nil, fmt.Errorf("the profile is not valid: other_keys is %q: %q or %q", doc.OtherKeys, allowOthers, refuseOthers)
	}
	return p, nil
}

func parseDocument(text []byte) (profileDocument, error) {
	var doc profileDocument
	if err := kv.CheckUTF8(text); err != nil {
		return doc, err
	}
	dec := json.NewDecoder(bytes.NewReader(text))
	dec.DisallowUnknownFields()
	if err := dec.Decode(&doc); err != nil {
		return doc, explainJSON(err)
	}
	if bytes.HasPrefix(bytes.TrimSpace(text), []byte("null")) {
		return doc, errors.New("it is null: a profile is an object with initial, read_only and other_keys")
	}
	if _, err := dec.Token(); !errors.Is(err, io.EOF) {
		return doc, errors.New("something follows the JSON object")
	}
	return doc, nil
}

// explainJSON translates an error of encoding/json into the terms of a profile.
func explainJSON(err error) error {
	if e, ok := errors.AsType[*json.UnmarshalTypeError](err); ok && e.Field == "" {
		return fmt.Errorf("it is a JSON %s: a profile is an object with initial, read_only and other_keys", e.Value)
	} else if ok {
		return fmt.Errorf("%s holds a JSON %s: read_only is a list of keys, other_keys %q or %q", e.Field, e.Value, allowOthers, refuseOthers)
	}
	if name, ok := strings.CutPrefix(err.Error(), "json: unknown field "); ok {
		return fmt.Errorf("it has a field %s: the fields are initial, read_only and other_keys", name)
	}
	return fmt.Errorf("it is no JSON: %w", err)
}

func (p *Profile) setInitial(text json.RawMessage) error {
	if len(text) == 0 {
		return nil
	}
	values, err := kv.ParsePatch(text)
	if err != nil {
		return err
	}
	for text, value := range values {
		key, err := kv.ParseKeyText(text)
		if err != nil {
			return err
		}
		if value == nil {
			return problem.Errorf(problem.BadRequest, "key %s is null: an initial value is a string", kv.Quote(key))
		}
		if len(*value) > kv.MaxValue {
			return problem.Errorf(problem.TooLarge, "the value of key %s has %d bytes: a value has at most %d", kv.Quote(key), len(*value), kv.MaxValue)
		}
		p.initial[key] = *value
	}
	return nil
}

// MaxProfile bounds the bytes of a profile's JSON.
const MaxProfile = 8 << 20

// isInitial reports whether the profile, which may be nil, gives a new map this entry.
func (p *Profile) isInitial(key, value string) bool {
	if p == nil {
		return false
	}
	initial, ok := p.initial[key]
	return ok && initial == value
}

func (p *Profile) initialKeys() []string { return slices.Sorted(maps.Keys(p.initial)) }

func (p *Profile) readOnlyKeys() []string {
	keys := make([]string, 0, len(p.readOnly))
	for key := range p.readOnly {
		keys = append(keys, key)
	}
	slices.Sort(keys)
	return keys
}
