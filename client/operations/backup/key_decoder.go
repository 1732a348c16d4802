package backup

import (
	"bytes"
	"encoding/base64"
	"encoding/json"
	"encoding/json/jsontext"
	"errors"
	"strconv"

	"understudy.example/pkg/kv"
)

// keyDecoder is a fast path for decoding key lines, where encoding/json would dominate the restore time.
//
// encoding/json still defines the semantics. The fast path reads tokens and handles only the fields and types that the
// writer produces. Any other input falls back to encoding/json, which decodes it or reports the error. A fuzz test
// verifies that the two agree.
type keyDecoder struct {
	src    bytes.Reader
	tokens jsontext.Decoder
}

var errNeedsSlowPath = errors.New("line requires the slow path")

func (k *keyDecoder) decode(line []byte, dst *keyLine) error {
	if k.decodeFast(line, dst) == nil {
		return nil
	}
	*dst = keyLine{}
	return json.Unmarshal(line, dst)
}

// decodeFast either decodes line exactly as encoding/json would or returns an error. An error does not imply that the
// line is invalid.
func (k *keyDecoder) decodeFast(line []byte, dst *keyLine) error {
	*dst = keyLine{}
	k.src.Reset(line)
	k.tokens.Reset(&k.src, jsontext.AllowDuplicateNames(true)) // last duplicate wins, as in encoding/json
	if first, err := k.tokens.ReadToken(); err != nil || first.Kind() != '{' {
		return errNeedsSlowPath
	}
	for k.tokens.PeekKind() == '"' {
		name, err := k.readValue(line)
		if err != nil {
			return err
		}
		kind := k.tokens.PeekKind()
		value, err := k.readValue(line)
		if err != nil {
			return err
		}
		if err := dst.set(name, kind, value); err != nil {
			return err
		}
	}
	if _, err := k.tokens.ReadToken(); err != nil || string(line[k.tokens.InputOffset():]) != "\n" {
		return errNeedsSlowPath
	}
	return nil
}

// readValue returns the next name or value, unquoting strings. The result aliases line where possible, because the
// decoder's buffer is valid only until its next call.
func (k *keyDecoder) readValue(line []byte) ([]byte, error) {
	raw, err := k.tokens.ReadValue()
	release := int(k.tokens.InputOffset())
	switch {
	case err != nil:
		return nil, err
	case raw[0] != '"':
		return line[release-len(raw) : release], nil
	case bytes.IndexByte(raw, '\\') < 0:
		return line[release-len(raw)+1 : release-1], nil
	}
	return jsontext.AppendUnquote(make([]byte, 0, len(raw)), raw)
}

// set assigns the field with the given JSON name.
func (l *keyLine) set(name []byte, kind jsontext.Kind, value []byte) (err error) {
	isString := kind == '"'
	wantsString := string(name) != "version" && string(name) != "ttl"
	if isString != wantsString {
		return errNeedsSlowPath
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
	case "expires":
		l.Expires = string(value)
	default:
		return errNeedsSlowPath
	}
	return err
}
