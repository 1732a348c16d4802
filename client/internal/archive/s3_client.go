package archive

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/url"
	"os"
	"strings"
	"sync/atomic"
	"time"

	"github.com/aws/aws-sdk-go-v2/aws"
	awshttp "github.com/aws/aws-sdk-go-v2/aws/transport/http"
	"github.com/aws/aws-sdk-go-v2/config"
	"github.com/aws/smithy-go/logging"
	"github.com/minio/minio-go/v7"
	"github.com/minio/minio-go/v7/pkg/credentials"
	"github.com/minio/minio-go/v7/pkg/encrypt"
	"gopkg.in/ini.v1"
)

// The AWS SDK resolves the variables and profiles as the AWS CLI does, and minio-go, which is far smaller than the SDK's
// S3 client, sends the requests. See https://docs.aws.amazon.com/sdkref/latest/guide/settings-reference.html.

const (
	defaultEndpoint = "https://s3.amazonaws.com"
	// maxAttempts is the number of times that a request is sent to the object store. The library pauses for half a second
	// on average, so this waits out about 14 s of throttling or other errors.
	maxAttempts = 30
	// maxTimeouts is the number of consecutive attempts that may time out; see [timeoutBreaker].
	maxTimeouts = 4
	// roleTimeout limits a request for a role's credentials.
	roleTimeout = 10 * time.Second
)

// newS3Client returns a client that is configured by the process's AWS_* variables and the AWS configuration files.
func newS3Client(ctx context.Context, timeout time.Duration) (*minio.Core, error) {
	settings, err := loadAWSSettings(ctx)
	if err != nil {
		return nil, err
	}
	endpoint, err := settings.endpoint(ctx)
	if err != nil {
		return nil, err
	}
	addressing, err := settings.addressingStyle()
	if err != nil {
		return nil, err
	}

	if _, err := settings.Credentials.Retrieve(ctx); err != nil {
		return nil, fmt.Errorf("found no S3 credentials: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or AWS_PROFILE (%w)", err)
	}

	transport := newTransport(timeout)
	if client, ok := settings.HTTPClient.(*awshttp.BuildableClient); ok { // It trusts any configured CA bundle.
		transport.TLSClientConfig = &tls.Config{RootCAs: client.GetTransport().TLSClientConfig.RootCAs}
	}

	s3, err := minio.NewCore(endpoint.Host, &minio.Options{
		Creds:        credentials.New(sdkCredentials{settings.Credentials}),
		Secure:       endpoint.Scheme == "https",
		Transport:    &timeoutBreaker{next: transport},
		Region:       settings.bucketRegion, // if empty, the bucket is queried
		BucketLookup: addressing,
		MaxRetries:   maxAttempts,
	})
	if err != nil {
		return nil, fmt.Errorf("configure the S3 client: %w", err)
	}
	s3.SetS3EnableDualstack(false) // use the same host names as AWS's tools, which firewalls and VPC endpoints expect
	return s3, nil
}

// awsSettings is the SDK's configuration and the sources that it was resolved from.
type awsSettings struct {
	aws.Config
	env          config.EnvConfig
	profile      config.SharedConfig
	bucketRegion string // "" if none is configured
}

func loadAWSSettings(ctx context.Context) (s awsSettings, err error) {
	// The SDK would silently continue with another identity.
	if (os.Getenv("AWS_ACCESS_KEY_ID") == "") != (os.Getenv("AWS_SECRET_ACCESS_KEY") == "") {
		return s, errors.New("incomplete access key: set both AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY")
	}

	client := awshttp.NewBuildableClient().WithTimeout(roleTimeout).WithTransportOptions(func(t *http.Transport) {
		t.Proxy = proxyFor
	})
	s.Config, err = config.LoadDefaultConfig(ctx,
		config.WithHTTPClient(client),
		config.WithLogger(logging.Nop{}),
		config.WithDefaultRegion("us-east-1"), // for assuming a role
	)
	if err != nil {
		return s, fmt.Errorf("load the AWS configuration: %w", err)
	}

	for _, source := range s.ConfigSources {
		switch source := source.(type) {
		case config.EnvConfig:
			s.env = source
		case config.SharedConfig:
			s.profile = source
		}
	}

	// The SDK checks this only for AWS_PROFILE. Without the profile's endpoint, requests would go to AWS.
	if name := s.env.SharedConfigProfile; name != "" && s.profile.Profile == "" {
		return s, fmt.Errorf("load the AWS configuration: AWS_DEFAULT_PROFILE names an unknown profile, %s", name)
	}

	s.bucketRegion = cmp.Or(s.env.Region, s.profile.Region)
	return s, nil
}

// endpoint returns the object store's URL. Variables take precedence over the profile, and within each, the setting for S3
// over the general one.
func (s awsSettings) endpoint(ctx context.Context) (*url.URL, error) {
	envForS3, _, _ := s.env.GetServiceBaseEndpoint(ctx, "S3") // These only look up a field.
	profileForS3, _, _ := s.profile.GetServiceBaseEndpoint(ctx, "S3")
	text := cmp.Or(envForS3, s.env.BaseEndpoint, profileForS3, s.profile.BaseEndpoint, defaultEndpoint)
	if aws.ToBool(cmp.Or(s.env.IgnoreConfiguredEndpoints, s.profile.IgnoreConfiguredEndpoints)) {
		text = defaultEndpoint
	}

	endpoint, err := url.Parse(text)
	if err != nil || !isOrigin(endpoint) {
		return nil, errors.New("invalid AWS_ENDPOINT_URL, AWS_ENDPOINT_URL_S3 or endpoint_url: " +
			"use https://HOST[:PORT] or http://HOST[:PORT]")
	}
	return endpoint, nil
}

// isOrigin reports whether u consists of only an HTTP scheme and a host.
func isOrigin(u *url.URL) bool {
	isHTTP := u.Scheme == "http" || u.Scheme == "https"
	return isHTTP && strings.TrimSuffix(u.String(), "/") == u.Scheme+"://"+u.Host
}

// addressingStyle returns whether the bucket's name belongs in the host name or in the path. The AWS CLI has only the
// profile's setting, but the daily service and the chart are configured with variables.
func (s awsSettings) addressingStyle() (minio.BucketLookupType, error) {
	style := cmp.Or(os.Getenv("AWS_S3_ADDRESSING_STYLE"), s.profileS3Setting("addressing_style"))
	switch style {
	case "", "auto":
		return minio.BucketLookupAuto, nil
	case "virtual":
		return minio.BucketLookupDNS, nil
	case "path":
		return minio.BucketLookupPath, nil
	}
	return 0, fmt.Errorf("invalid AWS_S3_ADDRESSING_STYLE or addressing_style %q: use auto, virtual or path", style)
}

// profileS3Setting returns a setting that is indented below "s3 =" in the profile, or "". The SDK does not expose those.
func (s awsSettings) profileS3Setting(name string) string {
	options := ini.LoadOptions{AllowNestedValues: true, SkipUnrecognizableLines: true}
	file, err := ini.LoadSources(options, cmp.Or(s.env.SharedConfigFile, config.DefaultSharedConfigFilename()))
	if err != nil { // The SDK has accepted or skipped the file, so an optional setting must not prevent a backup.
		return ""
	}

	profile := cmp.Or(s.env.SharedConfigProfile, "default")
	lines := file.Section("profile " + profile).Key("s3").NestedValues()
	if profile == "default" {
		lines = append(lines, file.Section(profile).Key("s3").NestedValues()...)
	}
	for _, line := range lines {
		if key, value, _ := strings.Cut(line, "="); strings.TrimSpace(key) == name {
			return strings.TrimSpace(value)
		}
	}
	return ""
}

// sdkCredentials adapts the SDK's provider, which caches and renews the credentials, to [credentials.Provider].
type sdkCredentials struct{ provider aws.CredentialsProvider }

// RetrieveWithCredContext implements [credentials.Provider].
func (s sdkCredentials) RetrieveWithCredContext(*credentials.CredContext) (credentials.Value, error) {
	return s.Retrieve()
}

// Retrieve implements [credentials.Provider].
func (s sdkCredentials) Retrieve() (credentials.Value, error) {
	found, err := s.provider.Retrieve(context.Background()) // roleTimeout bounds it.
	return credentials.Value{
		AccessKeyID:     found.AccessKeyID,
		SecretAccessKey: found.SecretAccessKey,
		SessionToken:    found.SessionToken,
		SignerType:      credentials.SignatureV4,
	}, err
}

// IsExpired implements [credentials.Provider]. It leaves caching to the SDK.
func (sdkCredentials) IsExpired() bool { return true }

// Encryption requests server-side encryption of uploads, as the flags --sse and --sse-kms-key-id of aws s3 cp do. The zero
// value leaves it to the bucket.
type Encryption struct {
	Algorithm string // "", "AES256" or "aws:kms"
	KMSKeyID  string // for aws:kms; "" selects the account's default key
}

// headers returns nil for the zero value.
func (e Encryption) headers() (encrypt.ServerSide, error) {
	switch {
	case e.Algorithm == "aws:kms":
		return encrypt.NewSSEKMS(e.KMSKeyID, nil)
	case e.KMSKeyID != "":
		return nil, errors.New("--sse-kms-key-id requires --sse aws:kms")
	case e.Algorithm == "AES256":
		return encrypt.NewSSE(), nil
	case e.Algorithm != "":
		return nil, fmt.Errorf("invalid --sse %q: use AES256 or aws:kms", e.Algorithm)
	}
	return nil, nil
}

// Check returns an error unless e is valid and can be applied to location.
func (e Encryption) Check(location string) error {
	if e != (Encryption{}) && !isURL(location) {
		return errors.New("--sse and UNDERSTUDY_BACKUP_SSE apply only to s3://BUCKET/PREFIX: to encrypt a file, use --key-file")
	}
	_, err := e.headers()
	return err
}

// newTransport returns an HTTP/1.1 transport whose connections fail if they make no progress for timeout. A deadline for
// whole requests would limit the size of a backup.
func newTransport(timeout time.Duration) *http.Transport {
	dialer := net.Dialer{Timeout: timeout}
	return &http.Transport{
		Proxy:              proxyFor,
		DisableCompression: true,
		IdleConnTimeout:    timeout / 2,
		DialContext: func(ctx context.Context, network, address string) (net.Conn, error) {
			conn, err := dialer.DialContext(ctx, network, address)
			if err != nil {
				return nil, err
			}
			return deadlineConn{Conn: conn, timeout: timeout}, nil
		},
	}
}

// timeoutBreaker is a circuit breaker that fails all requests after maxTimeouts consecutive timeouts. The library retries
// every failure alike, so an unresponsive store would otherwise block a command for maxAttempts timeouts.
type timeoutBreaker struct {
	next     http.RoundTripper
	timeouts atomic.Int32
}

func (b *timeoutBreaker) RoundTrip(r *http.Request) (*http.Response, error) {
	if b.timeouts.Load() >= maxTimeouts {
		if r.Body != nil {
			_ = r.Body.Close() // It was not read.
		}
		return nil, os.ErrDeadlineExceeded
	}

	response, err := b.next.RoundTrip(r)
	if errors.Is(err, os.ErrDeadlineExceeded) || errors.Is(err, context.DeadlineExceeded) {
		b.timeouts.Add(1)
	} else {
		b.timeouts.Store(0)
	}
	return response, err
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
