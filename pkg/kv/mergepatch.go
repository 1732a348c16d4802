package kv

import (
	"encoding/base64"
	"fmt"

	"understudy.example/pkg/problem"
)

// ParsePatch parses a JSON merge patch (RFC 7396) whose values are strings, or null to delete a key. It is stricter
// than encoding/json, which silently loses data by accepting duplicate keys, invalid UTF-8 and unpaired surrogates.
// Errors report the offending key or byte offset and what was expected. They have the code bad_request, except that a
// key of more than twice [MaxKey] bytes fails as in [CheckKey].
func ParsePatch(text []byte) (map[string]*string, error) { return parseKeys(text, readPatchValue) }

// ErrNestedValue is wrapped by the error of [ParseState] for a value that is an array or an arbitrary object.
var ErrNestedValue error = problem.Errorf(problem.BadRequest, "nested JSON")

// ParseState parses the JSON representation of a whole map. It is like [ParsePatch], but also accepts values of the
// form {"base64": "…"}, keeps numbers and booleans as their exact text, and decodes keys with [ParseKeyText].
func ParseState(text []byte) (map[string]*string, error) {
	byText, err := parseKeys(text, readStateValue)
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

// A valueReader reads the value of key. It returns nil for null.
type valueReader func(r *jsonReader, key string) (*string, error)

// parseKeys parses a document that consists of one object.
func parseKeys(text []byte, readValue valueReader) (map[string]*string, error) {
	r, err := newJSONReader(text)
	if err != nil {
		return nil, err
	}

	values := map[string]*string{}
	err = r.object(`an object such as {"name": "Ada"}`, func(key string) (err error) {
		// No encoding of a valid key is this long. Stop here, because the decoder would copy the key many times to
		// report a syntax error in its value.
		if len(key) > 2*MaxKey {
			return CheckKey(key)
		}
		if _, duplicate := values[key]; duplicate {
			return invalidJSON("duplicate key %s", Quote(key))
		}

		values[key], err = readValue(r, key)
		return err
	})
	if err != nil {
		return nil, err
	}

	if err := r.end(); err != nil {
		return nil, err
	}
	return values, nil
}

// readPatchValue is the [valueReader] of [ParsePatch].
func readPatchValue(r *jsonReader, key string) (*string, error) {
	token, err := r.next("a value")
	switch {
	case err != nil:
		return nil, err
	case token.Kind() == 'n':
		return nil, nil
	case token.Kind() == '"':
		return new(token.String()), nil
	}
	return nil, invalidJSON("value of key %s is %s: expected a string, or null to delete the key",
		Quote(key), kindNames[token.Kind()])
}

// readStateValue is the [valueReader] of [ParseState].
func readStateValue(r *jsonReader, key string) (*string, error) {
	token, err := r.next("a value")
	switch {
	case err != nil:
		return nil, err
	case token.Kind() == 'n':
		return nil, nil
	case token.Kind() == '[':
		return nil, fmt.Errorf("value of key %s is %w", Quote(key), ErrNestedValue)
	case token.Kind() == '{':
		return readBase64(r, key)
	}
	return new(token.String()), nil // a number keeps its exact text
}

// readBase64 reads the rest of {"base64": "…"}, after the opening brace.
func readBase64(r *jsonReader, key string) (*string, error) {
	if name, err := r.read("a name", '"'); err != nil || name != "base64" {
		return nil, fmt.Errorf("value of key %s is %w", Quote(key), ErrNestedValue)
	}

	encoded, readErr := r.read("a string", '"')
	value, decodeErr := base64.StdEncoding.DecodeString(encoded)
	if readErr != nil || decodeErr != nil || r.tokens.PeekKind() != '}' {
		return nil, invalidJSON(`value of key %s is an object, but not a valid {"base64": "…"}: `+
			`encode other JSON as a string`, Quote(key))
	}

	_, err := r.next("an object")
	return new(string(value)), err
}
