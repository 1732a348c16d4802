// Package web has what all processes do alike over HTTP:
//
//	error.go     errors as application/problem+json (RFC 9457), and the status of each code
//	call.go      sends a message in JSON, and reads the answer
//	deadline.go  refuses orders that are read after their sender has given up
//	forward.go   sends a request on to the process that decides about it
//	events.go    writes and reads server-sent events
//	follow.go    follows the events of the monitors
//	body.go      reads a body for which there is memory
//	slow.go      ends requests whose client does not send the body, or does not read the answer
package web

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"strconv"

	"understudy.example/pkg/transport/wire"
)

// WriteJSON answers with JSON text.
func WriteJSON(w http.ResponseWriter, status int, text []byte) {
	h := w.Header()
	h.Set("Content-Type", "application/json")
	h.Set("Cache-Control", "no-store")
	h.Set("Content-Length", strconv.Itoa(len(text)))
	w.WriteHeader(status)
	_, _ = Answer(w, len(text)).Write(text) // the client may be gone
}

// Call sends a message to the process at an address, as [NewRequest] and [Do] say.
func Call(ctx context.Context, client *http.Client, method, address, path string, message, out any) error {
	req, err := NewRequest(ctx, method, address, path, message)
	if err != nil {
		return err
	}
	return Do(client, req, out)
}

// NewRequest returns a request to the process at an address, with a message in JSON. A []byte is JSON
// already, and nil is no message.
func NewRequest(ctx context.Context, method, address, path string, message any) (*http.Request, error) {
	body, encoded := message.([]byte)
	if !encoded && message != nil {
		var err error
		if body, err = json.Marshal(message); err != nil {
			return nil, fmt.Errorf("encode for %s: %w", path, err)
		}
	}
	req, err := http.NewRequestWithContext(ctx, method, "http://"+address+path, bytes.NewReader(body))
	if err != nil {
		return nil, fmt.Errorf("address %q: %w", address, err)
	}
	req.Header.Set("Content-Type", "application/json")
	return req, nil
}

// Do sends a request, and decodes the answer into out, of at most [wire.MaxMessage] bytes. Without
// out, only the status is read. If the process refuses, the error is a [problem.Error].
func Do(client *http.Client, req *http.Request, out any) error {
	res, err := client.Do(req)
	if err != nil {
		return err
	}
	defer res.Body.Close()
	if out == nil && res.StatusCode < http.StatusBadRequest {
		return nil
	}
	answer, err := io.ReadAll(io.LimitReader(res.Body, wire.MaxMessage))
	switch {
	case res.StatusCode >= http.StatusBadRequest:
		return ParseError(res.StatusCode, res.Header, answer)
	case err != nil:
		return err
	}
	if err := json.Unmarshal(answer, out); err != nil {
		return fmt.Errorf("the answer of %s to %s is not valid: %w", req.URL.Host, req.URL.Path, err)
	}
	return nil
}
