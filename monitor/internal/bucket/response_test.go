package bucket

import (
	"context"
	"crypto/x509"
	"io"
	"net"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
)

// requireAdvice asserts that err contains want, fits in a status line and leaks no credentials.
func requireAdvice(t *testing.T, err error, want string) {
	t.Helper()
	require.ErrorContains(t, err, want)
	require.Equal(t, protocol.SanitizeLine(err.Error(), protocol.MaxWitnessFaultLength), err.Error())
	require.NotRegexp(t, "FAKEKEY|fakesecret", err.Error())
}

func TestResponseErrors_IncludeAdvice(t *testing.T) {
	hostile := "FAKEKEY\nfakesecret\u0085" + strings.Repeat("ä", 1000)
	run(t, "all", func(t *testing.T, f *fixture) {
		for _, c := range []struct {
			status             int
			code, more, header string
			read, write        string // write is empty if it equals read
		}{
			{403, "InvalidAccessKeyId", "", "", "unknown access key ID", ""},
			{400, "ExpiredToken", "", "", "session token is missing, invalid or expired", ""},
			{403, "SignatureDoesNotMatch", "", "", "invalid secret access key", ""},
			{403, "AccessDenied", "", "", "s3:GetObject, and s3:ListBucket", "s3:PutObject"},
			{403, "AccessDenied", "", "Date: Fri, 31 Dec 1999 23:46:00 GMT", "s3:GetObject", "s3:PutObject"},
			{403, "AccessDenied", "", "Date: Fri, 31 Dec 1999 23:45:00 GMT", "clock differs from the store's by 15m:", ""},
			{400, "InvalidRequest", "", "Date: Sun, 02 Jan 2000 01:00:00 GMT", "clock differs from the store's by 25h0m:", ""},
			{403, "RequestTimeTooSkewed", "", "Date: none", "clock differs from the store's: set the clock", ""},
			{400, "AuthorizationHeaderMalformed", "<Region>eu-west-1</Region>", "", "is in region eu-west-1: put", ""},
			{400, "AuthorizationHeaderMalformed", "", "", "third line", ""},
			{301, "PermanentRedirect", "", "X-Amz-Bucket-Region: eu-west-1", "region eu-west-1: use that region's host", ""},
			{307, "", "", "Location: /votes/other", "never followed", ""},
			{404, "NoSuchBucket", "", "", "bucket not found", ""},
			{404, "", "", "", "does not appear to be an S3 store", ""},
			{403, "", "", "", "does not appear to be an S3 store", ""},
			{200, "", "", "", "without an ETag", ""},
			{200, "", "", `ETag: W/"1"`, "weak ETag", ""},
			{501, "NotImplemented", "", "", "(501 NotImplemented)", "not support conditional writes"},
			{429, "", "", "", "throttling", ""},
			{503, "SlowDown", "", "", "throttling", ""},
			{500, "NoSuchKey", "", "", "server error", ""},
			{400, "Odd", "<Message>Not so.</Message>", "", `server message: "Not so." (400 Odd)`, ""},
			{403, hostile, "<Message>" + hostile + "</Message>", "", `server message: "(key) (key) ää`, ""},
			{301, hostile, "<Region>" + hostile + "</Region>", "", "region (key) (key) ää", ""},
			{200, "", "", "Long: " + strings.Repeat("a", maxResponse), "headers exceeded", ""},
		} {
			f.handler = func(w http.ResponseWriter, _ *http.Request) {
				if name, value, ok := strings.Cut(c.header, ": "); ok {
					w.Header().Set(name, value)
				}
				reject(w, c.status, c.code, c.more)
			}
			_, _, err := f.client.Read(t.Context(), plainURL)
			requireAdvice(t, err, c.read)
			if c.write == "" {
				c.write = c.read
			}
			_, err = f.client.Write(t.Context(), plainURL, "", []byte("a"))
			requireAdvice(t, err, c.write)
		}
	})
}

func TestConnectionErrors_IncludeAdvice(t *testing.T) {
	run(t, "all", func(t *testing.T, f *fixture) {
		check := func(o Options, url, want string) {
			t.Helper()
			c := New(o)
			defer c.Close()
			_, _, err := c.Read(f.timeoutContext(), url)
			requireAdvice(t, err, want)
		}
		check(f.opts, "https://store:80/votes/a", "store:80 does not speak TLS")
		check(f.opts, "https://store:81/votes/a", "connection refused")

		o := f.opts
		o.RootCAs = x509.NewCertPool()
		check(o, tlsURL, "unknown authority")

		o = f.opts
		o.Dial = func(ctx context.Context, network, _ string) (net.Conn, error) {
			return f.dial(ctx, network, "store:443")
		}
		check(o, "https://other/votes/a", "is for a different host name")
		o.Dial = func(context.Context, string, string) (net.Conn, error) {
			return nil, &net.OpError{Op: "dial", Err: &net.DNSError{Err: "no such host"}}
		}
		check(o, tlsURL, "cannot resolve store")
		f.useProxy()
		o.Proxy, f.opts.Proxy = f.opts.Proxy, nil
		check(o, tlsURL, "cannot resolve the proxy for store")

		f.handler = func(w http.ResponseWriter, r *http.Request) {
			conn, _, _ := http.NewResponseController(w).Hijack()
			defer conn.Close()
			_, _ = io.WriteString(conn, "FAKEKEY"+strings.Repeat("x", 1000)+"\r\n\r\n")
		}
		check(f.opts, plainURL, "malformed HTTP response")
		f.handler = func(w http.ResponseWriter, r *http.Request) {
			w.Header().Set("ETag", `"1"`)
			_ = http.NewResponseController(w).Flush()
			<-r.Context().Done()
		}
		check(f.opts, plainURL, "request to store timed out")

		time.Sleep(25 * time.Hour)
		check(f.opts, tlsURL, "check this machine's clock")
	})
}
