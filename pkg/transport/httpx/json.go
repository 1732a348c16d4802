// Package httpx provides the HTTP client and server helpers common to all processes. Its files are largely independent
// and can be read in any order:
//
//	json.go          JSON requests and responses: [Call]
//	error.go         errors as application/problem+json (RFC 9457), and the status for each code
//	admin.go         deadlines for admin requests ([Clock]), and request forwarding
//	events.go        the encoding of server-sent events
//	event_writer.go  [EventWriter] serves them
//	event_stream.go  [EventStream] consumes the monitors' events, and fails over between monitors
//	timeouts.go      time and memory limits for slow clients
//	charge.go        per-request quota accounting: [RequestCharge]
//	conn.go          connection information in a request's context
//
// The package may import other transport packages, pkg/kv, pkg/sys, pkg/protocol and pkg/problem.
package httpx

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

// SecurityHeaders are the header lines included in every response. Without them, a cross-site page could load a
// response as a script or image, and thereby learn a value or whether a key exists.
const SecurityHeaders = "Cross-Origin-Resource-Policy: same-origin\r\nX-Content-Type-Options: nosniff\r\n"

// All responses share these values to save allocations. The slices have no spare capacity, so Header.Add cannot modify
// them.
var sameOrigin, noSniff = []string{"same-origin"}, []string{"nosniff"}

// SetSecurityHeaders sets the [SecurityHeaders] in a response header.
func SetSecurityHeaders(h http.Header) {
	h["Cross-Origin-Resource-Policy"], h["X-Content-Type-Options"] = sameOrigin, noSniff
}

// WriteJSON responds with already encoded JSON.
func WriteJSON(w http.ResponseWriter, status int, text []byte) {
	h := w.Header()
	h.Set("Content-Type", "application/json")
	h.Set("Cache-Control", "no-store")
	h.Set("Content-Length", strconv.Itoa(len(text)))
	w.WriteHeader(status)
	_, _ = ResponseBodyWriter(w, len(text)).Write(text) // Fails only if the client has disconnected.
}

// Call sends message to the process at address and decodes the response into out. It combines [NewRequest] and [Do].
func Call(ctx context.Context, client *http.Client, method, address, path string, message, out any) error {
	req, err := NewRequest(ctx, method, address, path, message)
	if err != nil {
		return err
	}
	return Do(client, req, out)
}

// NewRequest returns a request to the process at address, with message as its JSON body. A []byte is sent verbatim, and
// nil yields an empty body. The scheme is always http, because the client's dialer handles TLS.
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

// Do sends req and decodes the JSON response into out, reading at most [wire.MaxMessage] bytes. If out is nil, the body
// of a successful response is ignored. A status of 400 or above is returned as a [*problem.Error].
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
		return fmt.Errorf("%w from %s for %s: %w", ErrForeignResponse, req.URL.Host, req.URL.Path, err)
	}
	return nil
}
