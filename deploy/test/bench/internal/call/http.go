package call

import (
	"context"
	"net"
	"net/http"
	"net/url"
	"time"

	"understudy.example/deploy/test/bench/internal/rawhttp"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/transport/httpx"
	"understudy.example/pkg/transport/wire"
)

// HTTP is a [Caller] that uses one persistent connection. It is not safe for concurrent use.
type HTTP struct {
	// Dial opens connections. If nil, plain TCP is used.
	Dial func(ctx context.Context, network, address string) (net.Conn, error)

	target  func(ctx context.Context) (address string, err error)
	timeout time.Duration
	conn    *rawhttp.Client // nil if not connected
}

// NewHTTP returns a caller that resolves target to a host:port for each new connection. The timeout applies separately
// to dialing and to each response.
func NewHTTP(target func(ctx context.Context) (string, error), timeout time.Duration) *HTTP {
	return &HTTP{target: target, timeout: timeout}
}

// FixedTarget returns a fixed target for [NewHTTP].
func FixedTarget(address string) func(context.Context) (string, error) {
	return func(context.Context) (string, error) { return address, nil }
}

// Close closes the connection.
func (h *HTTP) Close() {
	if h.conn != nil {
		_ = h.conn.Close() // the connection is discarded either way
		h.conn = nil
	}
}

// Call sends a request without retrying.
func (h *HTTP) Call(ctx context.Context, req Request) Response {
	if err := h.connect(ctx); err != nil {
		return Response{Code: NoConnection, Detail: err.Error()}
	}
	res, err := h.conn.Do(encode(req), h.timeout)
	if err != nil {
		h.Close()
		return Response{Code: NoResponse, Detail: err.Error(), MaybeApplied: true}
	}
	resp := Response{Status: res.Status, ETag: string(res.ETag), Node: res.Node, Body: res.Body, MaybeApplied: true}
	if !resp.Success() {
		parseError(&resp)
	}
	if res.Close || res.Status == http.StatusServiceUnavailable {
		h.Close() // the next request may need another node
	}
	return resp
}

func (h *HTTP) connect(ctx context.Context) error {
	if h.conn != nil {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, h.timeout)
	defer cancel()
	address, err := h.target(ctx)
	if err != nil {
		return err
	}
	dial := h.Dial
	if dial == nil {
		dial = new(net.Dialer).DialContext
	}
	conn, err := rawhttp.DialWith(ctx, dial, address)
	if err != nil {
		return err
	}
	h.conn = conn
	return nil
}

func encode(req Request) rawhttp.Request {
	header := ""
	add := func(name, value string) { header += name + ": " + value + "\r\n" }
	if req.IfMatch != "" {
		add("If-Match", req.IfMatch)
	}
	if req.IfAbsent {
		add("If-None-Match", "*")
	}
	if req.Stale {
		add(wire.HeaderConsistency, wire.Stale)
	}
	if req.ID != "" {
		add(wire.HeaderKey, req.ID)
	}

	path := "/v1/kv/" + url.PathEscape(req.Key)
	switch {
	case req.Increment:
		path += "?increment=1"
	case req.Method == http.MethodPost:
		path += "?touch=" + req.TTL.String()
	case req.TTL != 0:
		path += "?ttl=" + req.TTL.String()
	}
	return rawhttp.Request{Method: req.Method, Path: path, Header: header, Body: req.Body}
}

// parseError parses an error response and determines whether the request may have been executed anyway.
func parseError(resp *Response) {
	e := httpx.ParseError(resp.Status, http.Header{}, resp.Body)
	resp.Code, resp.Detail, resp.Key = string(e.Code), e.Detail, e.Key
	resp.MaybeApplied = e.Code == problem.OutcomeUnknown ||
		(resp.Status >= http.StatusInternalServerError && !e.Code.Meaning().Retryable)
}
