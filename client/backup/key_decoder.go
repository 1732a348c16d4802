package backup

import (
	"bytes"
	"encoding/base64"
	"encoding/json"
	"errors"
	"strconv"

	"github.com/go-json-experiment/json/jsontext"

	"understudy.example/pkg/kv"
)

// keyDecoder decodes the lines of keys. Package json defines what a line means, and explains what is
// wrong with one. But it would take most of the time of a restore, so lines with the fields that the
// writer gives them are read as tokens.
type keyDecoder struct {
	in     bytes.Reader
	tokens jsontext.Decoder
}

var errUnusual = errors.New("the line needs package json")

func (k *keyDecoder) decode(line []byte, to *keyLine) error {
	if k.usual(line, to) == nil {
		return nil
	}
	*to = keyLine{}
	return json.Unmarshal(line, to)
}

// usual decodes a line exactly as package json does, or returns an error.
func (k *keyDecoder) usual(line []byte, to *keyLine) error {
	*to = keyLine{}
	k.in.Reset(line)
	k.tokens.Reset(&k.in, jsontext.AllowDuplicateNames(true)) // the last one counts
	if first, err := k.tokens.ReadToken(); err != nil || first.Kind() != '{' {
		return errUnusual
	}
	for k.tokens.PeekKind() == '"' {
		name, err := k.next(line)
		if err != nil {
			return err
		}
		kind := k.tokens.PeekKind()
		value, err := k.next(line)
		if err != nil {
			return err
		}
		if err := to.set(name, kind, value); err != nil {
			return err
		}
	}
	if _, err := k.tokens.ReadToken(); err != nil || string(line[k.tokens.InputOffset():]) != "\n" {
		return errUnusual
	}
	return nil
}

// next returns the text of the next value, and that of a string without quotes and escapes. It takes
// the text from the line, because the decoder's is valid only until its next call.
func (k *keyDecoder) next(line []byte) ([]byte, error) {
	raw, err := k.tokens.ReadValue()
	end := int(k.tokens.InputOffset())
	switch {
	case err != nil:
		return nil, err
	case raw[0] != '"':
		return line[end-len(raw) : end], nil
	case bytes.IndexByte(raw, '\\') < 0:
		return line[end-len(raw)+1 : end-1], nil
	}
	return jsontext.AppendUnquote(make([]byte, 0, len(raw)), raw)
}

// set sets the field with this name in JSON.
func (l *keyLine) set(name []byte, kind jsontext.Kind, value []byte) (err error) {
	if (kind == '"') == (string(name) == "version" || string(name) == "ttl") {
		return errUnusual
	}
	switch string(name) {
	case "type":
		l.Type = string(value)
	case "map":
		l.Map = string(value)
	case "key":
		l.Key = string(value)
	case "value":
		l.Value = new(string(value))
	case "base64":
		l.Base64, err = base64.StdEncoding.AppendDecode([]byte{}, value)
	case "create_revision":
		err = l.Create.UnmarshalText(value)
	case "mod_revision":
		err = l.Mod.UnmarshalText(value)
	case "version":
		l.Version, err = strconv.ParseUint(string(value), 10, 64)
	case "lease":
		var id uint64
		id, err = strconv.ParseUint(string(value), 10, 64)
		l.Lease = kv.LeaseID(id)
	case "ttl":
		l.TTL, err = strconv.ParseUint(string(value), 10, 64)
	default:
		return errUnusual
	}
	return err
}
