// Package bucket reads and conditionally writes small objects in a store with the API of S3. Read bucket.go first.
// answer.go explains what went wrong, and test.go finds out whether a store keeps the conditions.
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
	// maxResponse bounds the head of an answer, and what is read of its body, in bytes.
	maxResponse = 64 << 10
	// connectTimeout bounds a dial, and a handshake. Both go on after their request has ended, for the next one.
	connectTimeout = 10 * time.Second
)

// Options configure a [Client].
type Options struct {
	KeyFile   string // is read for each request, so that the key can be changed
	AllowHTTP bool   // without it, a URL must begin with https
	Dial      func(ctx context.Context, network, address string) (net.Conn, error)
	Proxy     func(*http.Request) (*url.URL, error) // as in [http.Transport]; may be nil
	RootCAs   *x509.CertPool                        // nil means the system's
}

// Client makes requests to stores. Its methods may be called concurrently, and take the URL of an object. Each error
// is one short line that says what to do, and has nothing of the key.
//
// A store gets a write at most once. The client uses a transport without an [http.Client], so it follows no redirect.
// The transport speaks only HTTP/1.1, where it repeats a PUT only if it has not sent a byte of it. A header
// Idempotency-Key would change that.
type Client struct {
	opts      Options
	transport *http.Transport
	// unquoted is set if If-Match carries the ETag without quotes, which violates HTTP but is the only form that some
	// versions of Ceph match. Other stores may ignore such a header, so only a successful [Client.Test] changes it.
	unquoted atomic.Bool
}

// New returns a client. It has no connection yet.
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

// Close closes the connection that is kept open, and ends the dials for which no request waits.
func (c *Client) Close() { c.transport.CloseIdleConnections() }

// Read returns an object and its ETag, which is "" if there is no such object. It cuts an object off at 64 KiB.
func (c *Client) Read(ctx context.Context, url string) (data []byte, etag string, err error) {
	a, err := c.do(ctx, request{method: http.MethodGet, url: url})
	switch {
	case err != nil:
		return nil, "", err
	case a.isMissing():
		return nil, "", nil
	case !a.isSuccess():
		return nil, "", a.err()
	}
	return a.body, a.etag(), nil
}

// Write replaces the object if it has this ETag, or creates it if that is "" and there is none. It never repeats a
// request. After an error, the write may still take effect.
func (c *Client) Write(ctx context.Context, url, etag string, data []byte) (isWritten bool, err error) {
	a, err := c.do(ctx, request{method: http.MethodPut, url: url, etag: etag, data: data})
	switch {
	case err != nil:
		return false, err
	case a.isRejection():
		return false, nil
	case !a.isSuccess():
		return false, a.err()
	}
	return true, nil
}

// request is a request for an object.
type request struct {
	method, url string
	etag        string // the condition of a PUT, as in [Client.Write]
	data        []byte
	// beforeBody, if not nil, is called after the head is sent. The body is sent when it returns, unless that is an error.
	beforeBody func() error
}

// do signs and sends one request. It returns an error only if there is no complete answer.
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

// signed returns the request with its signature, which also covers the condition and the body.
func (r request) signed(ctx context.Context, k key) (*http.Request, error) {
	req, err := http.NewRequestWithContext(ctx, r.method, r.url, bytes.NewReader(r.data))
	if err != nil {
		return nil, err
	}
	if r.beforeBody != nil {
		// The transport sends the head before it reads a body of a type that it does not know.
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
	// These are not signed, because proxies change them.
	req.Header.Set("Accept-Encoding", "identity") // A compressed answer may have a weak ETag.
	if r.method == http.MethodGet {
		req.Header.Set("Cache-Control", "no-cache")
	}
	return req, nil
}

// delayedBody is the body of a request. Its first read calls hold.
type delayedBody struct {
	wait func() error
	body io.Reader
}

// Read implements [io.Reader].
func (b *delayedBody) Read(p []byte) (int, error) {
	if hold := b.wait; hold != nil {
		b.wait = nil
		if err := hold(); err != nil {
			return 0, err
		}
	}
	return b.body.Read(p)
}
