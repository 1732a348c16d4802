package cli

import (
	"encoding/json"
	"encoding/json/jsontext"
	"errors"
	"fmt"
	"io"

	"understudy.example/client/internal/admin"
	"understudy.example/pkg/kv"
)

// maxMemberBytes limits the JSON that is read for one entry. Escaping expands a byte to at most six.
const maxMemberBytes = 6 * (kv.MaxKey + kv.MaxValue + kv.EntryCost)

var errNotState = errors.New("expected an object of keys and values")

// stateDecoder reads a response of GET /v1/state, and holds only one entry in memory.
type stateDecoder struct {
	input io.LimitedReader // the limit is renewed for each entry
	json  *jsontext.Decoder
	text  []byte // reused for each value
}

// decodeState calls add for each entry in r, with the text form of its key. add must not retain value. If r breaks off,
// the error is [errTransferBroken].
func decodeState(r io.Reader, add func(name string, value []byte) error) error {
	d := &stateDecoder{input: io.LimitedReader{R: r, N: maxMemberBytes}}
	d.json = jsontext.NewDecoder(&d.input, jsontext.AllowDuplicateNames(true)) // The check would retain every key.

	// Unquoting reserves the escaped size. Unlike growing the slice, this leaves the unused memory untouched.
	d.text = make([]byte, 0, maxMemberBytes)

	opening, err := d.json.ReadToken()
	if err != nil {
		return d.classify(err)
	}
	if opening.Kind() != '{' {
		return d.classify(errNotState)
	}

	for {
		token, err := d.json.ReadToken()
		if err != nil {
			return d.classify(err)
		}
		if token.Kind() == '}' {
			return nil
		}

		name := token.String()
		value, err := d.readValue()
		if err != nil {
			return d.classify(err)
		}
		if err := add(name, value); err != nil {
			return err
		}

		d.input.N = maxMemberBytes
	}
}

// readValue decodes a string or {"base64": "…"}. The result is valid until the next call.
func (d *stateDecoder) readValue() ([]byte, error) {
	raw, err := d.json.ReadValue()
	if err != nil {
		return nil, err
	}
	if raw.Kind() == '"' {
		d.text, err = jsontext.AppendUnquote(d.text[:0], raw)
		return d.text, err
	}

	var binary struct {
		Base64 []byte `json:"base64"`
	}
	if err := json.Unmarshal(raw, &binary); err != nil || binary.Base64 == nil {
		return nil, errNotState
	}
	return binary.Base64, nil
}

// classify distinguishes a broken transfer, which may be retried, from an invalid response.
func (d *stateDecoder) classify(err error) error {
	if broken, ok := errors.AsType[*admin.StreamError](err); ok {
		return brokenTransferError(broken)
	}

	switch {
	case d.input.N == 0:
		err = fmt.Errorf("an entry exceeds %d bytes", maxMemberBytes)
	case errors.Is(err, io.ErrUnexpectedEOF): // A reverse proxy may end a truncated response normally.
		return brokenTransferError(io.ErrUnexpectedEOF)
	}
	return fmt.Errorf("invalid JSON in response (is this a monitor of the same release?): %w", err)
}
