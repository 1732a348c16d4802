package archive

import (
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/url"
	"os"
	"strings"
	"time"

	"github.com/minio/minio-go/v7"
	"github.com/minio/minio-go/v7/pkg/credentials"
)

const (
	defaultEndpoint = "https://s3.amazonaws.com"
	// maxAttempts is the number of times that a request is sent to the object store.
	maxAttempts = 4
	// roleTimeout limits a request for a role's credentials. Outside AWS, the metadata service's address drops packets.
	roleTimeout = 10 * time.Second
)

// newS3Client returns a client that is configured by the standard AWS_* variables.
func newS3Client(ctx context.Context, opts Options) (*minio.Core, error) {
	endpoint, err := url.Parse(cmp.Or(opts.Env("AWS_ENDPOINT_URL_S3"), opts.Env("AWS_ENDPOINT_URL"), defaultEndpoint))
	if err != nil || !isOrigin(endpoint) {
		return nil, errors.New("invalid AWS_ENDPOINT_URL or AWS_ENDPOINT_URL_S3: use https://HOST[:PORT] or http://HOST[:PORT]")
	}

	transport, err := newTransport(opts)
	if err != nil {
		return nil, err
	}
	creds, err := findCredentials(ctx, opts.Env, &http.Client{Transport: transport, Timeout: roleTimeout})
	if err != nil {
		return nil, err
	}

	s3, err := minio.NewCore(endpoint.Host, &minio.Options{
		Creds:      creds,
		Secure:     endpoint.Scheme == "https",
		Transport:  transport,
		Region:     cmp.Or(opts.Env("AWS_REGION"), opts.Env("AWS_DEFAULT_REGION")), // if empty, the bucket is queried
		MaxRetries: maxAttempts,
	})
	if err != nil {
		return nil, fmt.Errorf("configure the S3 client: %w", err)
	}
	s3.SetS3EnableDualstack(false) // use the same host names as AWS's tools, which firewalls and VPC endpoints expect
	return s3, nil
}

// isOrigin reports whether u consists of only an HTTP scheme and a host.
func isOrigin(u *url.URL) bool {
	isHTTP := u.Scheme == "http" || u.Scheme == "https"
	return isHTTP && strings.TrimSuffix(u.String(), "/") == u.Scheme+"://"+u.Host
}

// findCredentials returns the first configured source: an access key, a named profile, a web identity, the default
// profile, or the container's or instance's role. The library's own chain would hide a source's error, and continue with
// another identity or anonymously.
func findCredentials(ctx context.Context, env func(string) string, client *http.Client) (*credentials.Credentials, error) {
	if id, secret := env("AWS_ACCESS_KEY_ID"), env("AWS_SECRET_ACCESS_KEY"); id != "" || secret != "" {
		if id == "" || secret == "" {
			return nil, errors.New("incomplete access key: set both AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY")
		}
		return credentials.NewStaticV4(id, secret, env("AWS_SESSION_TOKEN")), nil
	}

	load := func(source *credentials.Credentials) error {
		value, err := source.GetWithContext(&credentials.CredContext{Client: client, Context: ctx})
		if err == nil && (value.AccessKeyID == "" || value.SecretAccessKey == "") {
			return errors.New("it provides no access key")
		}
		return err
	}

	name := env("AWS_PROFILE")
	profile := credentials.NewFileAWSCredentials("", name)
	if name != "" {
		if err := load(profile); err != nil {
			return nil, fmt.Errorf("load AWS_PROFILE %s: %w", name, err)
		}
		return profile, nil
	}
	if env("AWS_WEB_IDENTITY_TOKEN_FILE") == "" && load(profile) == nil {
		return profile, nil
	}

	role := credentials.New(&credentials.IAM{Client: client})
	if err := load(role); err != nil {
		return nil, fmt.Errorf("found no S3 credentials: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, "+
			"or AWS_PROFILE (request for an IAM role: %w)", err)
	}
	return role, nil
}

// newTransport returns an HTTP/1.1 transport whose connections fail if they make no progress for opts.Timeout. A deadline
// for whole requests would limit the size of a backup.
func newTransport(opts Options) (*http.Transport, error) {
	dialer := net.Dialer{Timeout: opts.Timeout}
	transport := &http.Transport{
		Proxy:              proxyFor,
		DisableCompression: true,
		IdleConnTimeout:    opts.Timeout / 2,
		DialContext: func(ctx context.Context, network, address string) (net.Conn, error) {
			conn, err := dialer.DialContext(ctx, network, address)
			if err != nil {
				return nil, err
			}
			return deadlineConn{Conn: conn, timeout: opts.Timeout}, nil
		},
	}

	if file := opts.Env("AWS_CA_BUNDLE"); file != "" {
		bundle, err := os.ReadFile(file)
		if err != nil {
			return nil, fmt.Errorf("read AWS_CA_BUNDLE: %w", err)
		}
		roots := x509.NewCertPool()
		if !roots.AppendCertsFromPEM(bundle) {
			return nil, fmt.Errorf("read AWS_CA_BUNDLE: %s contains no PEM certificate", file)
		}
		transport.TLSClientConfig = &tls.Config{RootCAs: roots}
	}
	return transport, nil
}

// proxyFor is like [http.ProxyFromEnvironment], but exempts the link-local services that supply a role's credentials.
func proxyFor(r *http.Request) (*url.URL, error) {
	if net.ParseIP(r.URL.Hostname()).IsLinkLocalUnicast() {
		return nil, nil
	}
	return http.ProxyFromEnvironment(r)
}

// deadlineConn extends both of its deadlines before each read or write. A write must extend the read deadline too,
// because the transport already waits for the response while it sends the request.
type deadlineConn struct {
	net.Conn
	timeout time.Duration
}

func (d deadlineConn) Read(b []byte) (int, error) {
	if err := d.SetDeadline(time.Now().Add(d.timeout)); err != nil {
		return 0, err
	}
	return d.Conn.Read(b)
}

func (d deadlineConn) Write(b []byte) (int, error) {
	if err := d.SetDeadline(time.Now().Add(d.timeout)); err != nil {
		return 0, err
	}
	return d.Conn.Write(b)
}
