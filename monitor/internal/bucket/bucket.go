// Package bucket reads and conditionally writes small objects in an S3-compatible object store. Start with bucket.go.
// response.go turns failures into actionable errors, and conformance.go tests whether a store implements conditional
// writes correctly.
//
// The package may import pkg and the monitor's state machines, but no other package in monitor/internal.
package bucket

import (
	"bytes"
	"context"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"strings"
	"sync/atomic"
	"time"

	"github.com/aws/aws-sdk-go-v2/aws"
	v4 "github.com/aws/aws-sdk-go-v2/aws/signer/v4"
)

const (
	// maxResponse limits the size of a response's headers, and how much of its body is read, in bytes.
	maxResponse = 64 << 10
	// connectTimeout bounds a dial and a TLS handshake. Both outlive a canceled request, so that the next request can
	// use the connection.
	connectTimeout = 10 * time.Second
)

// Options configures a [Client].
type Options struct {
	KeyFile   string // reread on every request, so that the key can be rotated
	AllowHTTP bool   // permits URLs that do not use https
	Dial      func(ctx context.Context, network, address string) (net.Conn, error)
	Proxy     func(*http.Request) (*url.URL, error) // as in [http.Transport]; may be nil
	RootCAs   *x509.CertPool                        // nil means the system roots
}

// Client is an object store client whose methods take an object URL. It is safe for concurrent use. Each error is a
// short, actionable line that never contains credentials.
//
// Writes are sent at most once. The client uses a bare transport rather than an [http.Client], so it never follows
// redirects. The transport is limited to HTTP/1.1, where it retries a PUT only if no bytes have been sent. Adding an
// Idempotency-Key header would break this guarantee.
type Client struct {
	opts      Options
	transport *http.Transport
	// unquoted is set if If-Match carries the ETag without quotes, which violates HTTP but is the only form that some
	// versions of Ceph match. Other stores may ignore such a header, so only a successful [Client.Test] changes it.
	unquoted atomic.Bool
}

// New returns a client. It connects on first use.
func New(o Options) *Client {
	return &Client{opts: o, transport: &http.Transport{
		DialContext: func(ctx context.Context, network, address string) (net.Conn, error) {
			ctx, cancel := context.WithTimeout(ctx, connectTimeout)
			defer cancel()
			return o.Dial(ctx, network, address)
		},
		Proxy:                  o.Proxy,
		TLSClientConfig:        &tls.Config{RootCAs: o.RootCAs, MinVersion: tls.VersionTLS12},
		TLSHandshakeTimeout:    connectTimeout,
		MaxResponseHeaderBytes: maxResponse,
		MaxIdleConnsPerHost:    1, // Each connection that has broken unnoticed costs a timeout.
	}}
}

// Close closes the idle connection and cancels dials that no request is waiting for.
func (c *Client) Close() { c.transport.CloseIdleConnections() }

// Read returns an object and its ETag. The ETag is "" if the object does not exist. Objects are truncated to 64 KiB.
func (c *Client) Read(ctx context.Context, url string) (data []byte, etag string, err error) {
	resp, err := c.do(ctx, request{method: http.MethodGet, url: url})
	switch {
	case err != nil:
		return nil, "", err
	case resp.isMissing():
		return nil, "", nil
	case !resp.isSuccess():
		return nil, "", resp.err()
	}
	return resp.body, resp.etag(), nil
}

// Write replaces the object if its ETag matches etag or, if etag is "", creates the object if it does not exist. It
// never retries. A write that returns an error may still take effect.
func (c *Client) Write(ctx context.Context, url, etag string, data []byte) (written bool, err error) {
	resp, err := c.do(ctx, request{method: http.MethodPut, url: url, etag: etag, data: data})
	switch {
	case err != nil:
		return false, err
	case resp.isRejection():
		return false, nil
	case !resp.isSuccess():
		return false, resp.err()
	}
	return true, nil
}

// request describes one request for an object.
type request struct {
	method, url string
	etag        string // precondition for a PUT, as in [Client.Write]
	data        []byte
	// beforeBody, if not nil, is called after the headers are sent. The body is sent only once it returns nil.
	beforeBody func() error
}

// do signs and sends one request. It returns an error only if no complete response is received.
func (c *Client) do(ctx context.Context, r request) (response, error) {
	key, err := readKey(c.opts.KeyFile)
	if err != nil {
		return response{}, err
	}
	if c.unquoted.Load() {
		r.etag = strings.Trim(r.etag, `"`)
	}
	req, err := r.signed(ctx, key)
	if err != nil {
		return response{}, fmt.Errorf("build request: %w", err)
	}
	if req.URL.Scheme != "https" && !c.opts.AllowHTTP {
		return response{}, errors.New("bucket URL must use https unless the monitor runs with --insecure")
	}
	res, err := c.transport.RoundTrip(req)
	if err != nil {
		return response{}, explainNoResponse(req.URL.Host, key, err)
	}
	defer res.Body.Close()
	body, err := io.ReadAll(io.LimitReader(res.Body, maxResponse))
	if err != nil {
		return response{}, explainNoResponse(req.URL.Host, key, err)
	}
	return newResponse(req, key, res, body), nil
}

// signed builds the HTTP request and signs it. The signature also covers the precondition and the body.
func (r request) signed(ctx context.Context, k key) (*http.Request, error) {
	req, err := http.NewRequestWithContext(ctx, r.method, r.url, bytes.NewReader(r.data))
	if err != nil {
		return nil, err
	}
	if r.beforeBody != nil {
		// The transport flushes the headers before reading a body whose type it does not recognize.
		req.Body, req.GetBody = io.NopCloser(&delayedBody{r.beforeBody, req.Body}), nil
	}
	switch {
	case r.etag != "":
		req.Header.Set("If-Match", r.etag)
	case r.method == http.MethodPut:
		req.Header.Set("If-None-Match", "*")
	}
	sum := sha256.Sum256(r.data)
	hash := hex.EncodeToString(sum[:])
	req.Header.Set("X-Amz-Content-Sha256", hash)
	credentials := aws.Credentials{AccessKeyID: k.id, SecretAccessKey: k.secret, SessionToken: k.token}
	if err := v4.NewSigner().SignHTTP(ctx, credentials, req, hash, "s3", k.region, time.Now()); err != nil {
		return nil, err
	}
	// These headers are not signed, because proxies modify them.
	req.Header.Set("Accept-Encoding", "identity") // A compressed response may have a weak ETag.
	if r.method == http.MethodGet {
		req.Header.Set("Cache-Control", "no-cache")
	}
	return req, nil
}

// delayedBody is a request body that calls wait before its first read.
type delayedBody struct {
	wait func() error
	body io.Reader
}

// Read implements [io.Reader].
func (b *delayedBody) Read(p []byte) (int, error) {
	if wait := b.wait; wait != nil {
		b.wait = nil
		if err := wait(); err != nil {
			return 0, err
		}
	}
	return b.body.Read(p)
}
