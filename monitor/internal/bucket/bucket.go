// Package bucket reads and conditionally writes small objects in a store with the API of S3. Read bucket.go first.
// test.go finds out whether a store keeps the conditions.
package bucket

import (
	"bytes"
	"context"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"encoding/hex"
	"encoding/xml"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"time"

	"github.com/aws/aws-sdk-go-v2/aws"
	v4 "github.com/aws/aws-sdk-go-v2/aws/signer/v4"
)

// maxAnswer bounds what is read of an answer, in bytes.
const maxAnswer = 64 << 10

// Options configure a [Client].
type Options struct {
	KeyFile   string // is read for each request, so that the key can be changed
	AllowHTTP bool   // without it, a URL must begin with https
	Dial      func(ctx context.Context, network, address string) (net.Conn, error)
	Proxy     func(*http.Request) (*url.URL, error) // as in [http.Transport]; may be nil
	RootCAs   *x509.CertPool                        // nil means the system's
}

// Client makes requests to stores. Its methods may be called concurrently, and take the URL of an object.
type Client struct {
	opts      Options
	transport *http.Transport
}

// New returns a client. It has no connection yet.
func New(o Options) *Client {
	return &Client{opts: o, transport: &http.Transport{
		DialContext:         o.Dial,
		Proxy:               o.Proxy,
		TLSClientConfig:     &tls.Config{RootCAs: o.RootCAs, MinVersion: tls.VersionTLS12},
		TLSHandshakeTimeout: 10 * time.Second,
		DisableCompression:  true, // A compressed answer may have another ETag.
		MaxIdleConnsPerHost: 1,    // Each connection that has broken unnoticed costs a timeout.
	}}
}

// Close closes the connection that is kept open.
func (c *Client) Close() { c.transport.CloseIdleConnections() }

// Read returns an object and its ETag, which is "" if there is no such object.
func (c *Client) Read(ctx context.Context, url string) (data []byte, etag string, err error) {
	a, err := c.do(ctx, http.MethodGet, url, http.Header{"Cache-Control": {"no-cache"}}, nil, nil)
	switch {
	case err != nil:
		return nil, "", err
	case a.code() == "NoSuchKey":
		return nil, "", nil
	case a.status != http.StatusOK || a.etag == "":
		return nil, "", a.err()
	}
	return a.body, a.etag, nil
}

// Write replaces the object if it has this ETag, or creates it if that is "" and there is none. It never repeats a
// request. After an error, the write may still take effect.
func (c *Client) Write(ctx context.Context, url, etag string, data []byte) (isWritten bool, err error) {
	return c.write(ctx, url, etag, data, nil)
}

// write is Write. If release is not nil, the body is sent only after it is closed.
func (c *Client) write(ctx context.Context, url, etag string, data []byte, release <-chan struct{}) (bool, error) {
	condition := http.Header{"If-Match": {etag}}
	if etag == "" {
		condition = http.Header{"If-None-Match": {"*"}}
	}
	a, err := c.do(ctx, http.MethodPut, url, condition, data, release)
	switch {
	case err != nil:
		return false, err
	case a.status == http.StatusPreconditionFailed, a.status == http.StatusConflict, a.code() == "NoSuchKey":
		return false, nil
	case a.status != http.StatusOK:
		return false, a.err()
	}
	return true, nil
}

// do signs and sends one request.
func (c *Client) do(
	ctx context.Context, method, url string, header http.Header, data []byte, release <-chan struct{},
) (answer, error) {
	key, err := ReadKey(c.opts.KeyFile)
	if err != nil {
		return answer{}, err
	}
	req, err := http.NewRequestWithContext(ctx, method, url, bytes.NewReader(data))
	if err != nil {
		return answer{}, err
	}
	if req.URL.Scheme != "https" && !c.opts.AllowHTTP {
		return answer{}, errors.New("its URL must begin with https, unless the monitor runs with -insecure")
	}
	if release != nil {
		req.Body, req.GetBody = io.NopCloser(heldBody{ctx, release, req.Body}), nil
	}
	sum := sha256.Sum256(data)
	hash := hex.EncodeToString(sum[:])
	req.Header = header
	req.Header.Set("X-Amz-Content-Sha256", hash)
	credentials := aws.Credentials{AccessKeyID: key.ID, SecretAccessKey: key.Secret}
	if err := v4.NewSigner().SignHTTP(ctx, credentials, req, hash, "s3", key.Region, time.Now()); err != nil {
		return answer{}, fmt.Errorf("sign the request: %w", err)
	}
	res, err := c.transport.RoundTrip(req)
	if errors.Is(err, context.DeadlineExceeded) {
		return answer{}, fmt.Errorf("%s does not answer in time", req.URL.Host)
	}
	if err != nil {
		return answer{}, err
	}
	defer res.Body.Close()
	body, err := io.ReadAll(io.LimitReader(res.Body, maxAnswer))
	return answer{res.StatusCode, res.Header.Get("ETag"), body}, err
}

// answer is a store's answer to a request.
type answer struct {
	status int
	etag   string
	body   []byte
}

// code returns the error code of S3 in the answer, or "".
func (a answer) code() string {
	var e struct{ Code string }
	if a.status != http.StatusOK {
		_ = xml.Unmarshal(a.body, &e) // Any other answer has no code.
	}
	return e.Code
}

// err describes an answer that was not expected.
func (a answer) err() error { return fmt.Errorf("the store answers %d %.100s", a.status, a.code()) }
