// Package web holds what all processes do alike over HTTP, as clients and as servers. Its files are independent enough
// to be read in any order:
//
//	web.go     sends a JSON message, and reads the answer: [Call]
//	error.go   errors as application/problem+json (RFC 9457), and the status of each code
//	orders.go  refuses orders whose sender has given up ([Clock]), and forwards requests
//	events.go  writes and reads server-sent events; [EventStream] reads those of the monitors
//	slow.go    bounds the time and memory that a slow client can take
//	charge.go  what a request holds in the account of its caller: [RequestCharge]
//	conn.go    what a request's context says about its connection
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

// SecurityHeaders are the lines of the header that every answer has. Without them, a page of another site could load an
// answer as a script or an image, and so learn a value, or whether a key exists.
const SecurityHeaders = "Cross-Origin-Resource-Policy: same-origin\r\nX-Content-Type-Options: nosniff\r\n"

// All answers share these values, to save allocations. No slice has spare capacity, so an Add cannot write into it.
var sameOrigin, noSniff = []string{"same-origin"}, []string{"nosniff"}

// SetSecurityHeaders sets the [SecurityHeaders] in the header of an answer.
func SetSecurityHeaders(h http.Header) {
	h["Cross-Origin-Resource-Policy"], h["X-Content-Type-Options"] = sameOrigin, noSniff
}

// WriteJSON answers with JSON text.
func WriteJSON(w http.ResponseWriter, status int, text []byte) {
	h := w.Header()
	h.Set("Content-Type", "application/json")
	h.Set("Cache-Control", "no-store")
	h.Set("Content-Length", strconv.Itoa(len(text)))
	w.WriteHeader(status)
	_, _ = ResponseBodyWriter(w, len(text)).Write(text) // An error means that the client is gone.
}

// Call sends a message to the process at address, and decodes the answer into out. It combines [NewRequest] and [Do].
func Call(ctx context.Context, client *http.Client, method, address, path string, message, out any) error {
	req, err := NewRequest(ctx, method, address, path, message)
	if err != nil {
		return err
	}
	return Do(client, req, out)
}

// NewRequest returns a request to the process at address, with message as its JSON body. A []byte is sent as it is,
// and nil gives an empty body. The scheme is always http, because the client's dialer does the encryption.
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

// Do sends a request, and decodes the JSON answer into out. It reads at most [wire.MaxMessage] bytes. If out is nil,
// the body of a successful answer is ignored. A status of 400 or more is returned as a [*problem.Error].
func Do(client *http.Client, req *http.Request, out any) error {
	res, err := client.Do(req)
	if err != nil {
		return err
	}
	defer res.Body.Close()
	if out == nil && res.StatusCode < http.StatusBadRequest {
		return nil
	}
	response, err := io.ReadAll(io.LimitReader(res.Body, wire.MaxMessage))
	switch {
	case res.StatusCode >= http.StatusBadRequest:
		return ParseError(res.StatusCode, res.Header, response)
	case err != nil:
		return err
	}
	if err := json.Unmarshal(response, out); err != nil {
		return fmt.Errorf("invalid response from %s for %s: %w", req.URL.Host, req.URL.Path, err)
	}
	return nil
}
