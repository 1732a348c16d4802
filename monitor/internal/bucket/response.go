package bucket

import (
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/xml"
	"errors"
	"fmt"
	"net"
	"net/http"
	"strings"
	"time"
)

const (
	// maxWord limits an error code or region quoted in an error, and maxText any other untrusted text, in bytes.
	maxWord, maxText = 40, 140
	// maxSkew is the clock skew that Amazon S3 tolerates in a signature.
	maxSkew = 15 * time.Minute
)

// response is an object store's response to a request.
type response struct {
	method, host string // of the request
	key          key    // credentials that signed the request

	status int
	header http.Header
	body   []byte
	fault  struct{ Code, Message, Region string } // S3 error from the body, if any
}

// newResponse decodes a response whose body has already been read.
func newResponse(req *http.Request, k key, res *http.Response, body []byte) response {
	a := response{method: req.Method, host: req.URL.Host, key: k, status: res.StatusCode, header: res.Header, body: body}
	if a.status != http.StatusOK {
		_ = xml.Unmarshal(body, &a.fault) // Any other body leaves the code empty.
	}
	return a
}

func (a response) etag() string { return a.header.Get("ETag") }

// isSuccess reports whether the object was read or written. Any web server can return 200, so an ETag is also required.
// It must be strong, because a weak ETag never matches a precondition.
func (a response) isSuccess() bool {
	return a.status == http.StatusOK && strings.Trim(a.etag(), `"`) != "" && !strings.HasPrefix(a.etag(), "W/")
}

// isMissing reports whether the bucket exists but the object does not.
func (a response) isMissing() bool {
	return a.status == http.StatusNotFound && a.fault.Code == "NoSuchKey"
}

// isRejection reports whether a write lost to another modification of the object, and therefore had no effect. Status
// 409 means that the other modification was concurrent.
func (a response) isRejection() bool {
	return a.status == http.StatusPreconditionFailed || a.status == http.StatusConflict || a.isMissing()
}

// isThrottled reports whether the store is rate limiting requests, in which case nothing is known about the
// precondition.
func (a response) isThrottled() bool {
	return a.status == http.StatusTooManyRequests ||
		(a.status == http.StatusServiceUnavailable && strings.HasPrefix(a.fault.Code, "SlowDown"))
}

// err returns the error for an unexpected response.
func (a response) err() error {
	return fmt.Errorf("%s (%s)", a.explain(), strings.TrimSpace(fmt.Sprint(a.status, " ", a.key.sanitize(a.fault.Code, maxWord))))
}

// explain returns the cause of an unexpected response and its remedy.
func (a response) explain() string {
	const urlForm = "write the URL as https://HOST/BUCKET/PREFIX, with the host and port of the S3 API"
	region := a.key.sanitize(cmp.Or(a.fault.Region, a.header.Get("X-Amz-Bucket-Region")), maxWord)
	isDenied := a.status == http.StatusUnauthorized || a.status == http.StatusForbidden
	switch code := a.fault.Code; {
	case a.status == http.StatusOK && strings.Trim(a.etag(), `"`) == "":
		return a.host + " responded without an ETag, so it is not an S3 store: " + urlForm
	case a.status == http.StatusOK:
		return "the store returned a weak ETag, which cannot match a condition: remove any proxy or cache in front of it"
	case a.status/100 == 3 && region != "":
		return fmt.Sprintf("the bucket is in region %s: use that region's host, and put the region on the third line of the key file",
			region)
	case a.status/100 == 3:
		return a.host + " responded with a redirect, which is never followed: " + urlForm
	case code == "InvalidAccessKeyId":
		return "unknown access key ID: check the first line of the key file"
	case code == "ExpiredToken", code == "InvalidToken", code == "InvalidTokenId":
		return "the session token is missing, invalid or expired: write current credentials to the key file"
	case code == "RequestTimeTooSkewed", (isDenied || a.status == http.StatusBadRequest) && a.skew() >= maxSkew:
		return a.explainClockSkew()
	case code == "SignatureDoesNotMatch":
		return "invalid secret access key: check the second line of the key file"
	case code == "NoSuchBucket":
		return "bucket not found: create it, or correct BUCKET in https://HOST/BUCKET/PREFIX"
	case code == "AuthorizationHeaderMalformed" && region != "" && region != a.key.region:
		return fmt.Sprintf("the bucket is in region %s: put the region on the third line of the key file", region)
	case code == "AuthorizationHeaderMalformed", code == "InvalidRegion", code == "InvalidRegionName":
		return "the store rejected the region: put the bucket's region on the third line of the key file" + a.quote()
	case isDenied && code != "" && a.method == http.MethodGet:
		return "the access key is invalid or lacks read permission: grant s3:GetObject, and s3:ListBucket to detect missing objects" +
			a.quote()
	case isDenied && code != "":
		return "the access key lacks write permission: grant s3:PutObject" + a.quote()
	case a.status == http.StatusNotImplemented && a.method == http.MethodPut:
		return "the store does not support conditional writes: use another store"
	case a.isThrottled():
		return "the store is throttling requests: try again later"
	case a.status/100 == 5:
		return "the store returned a server error: try again later" + a.quote()
	case code == "":
		return a.host + " does not appear to be an S3 store: " + urlForm + a.quote()
	}
	return "the store rejected the request" + a.quote()
}

// quote returns the store's error message formatted as a suffix, or "".
func (a response) quote() string {
	if a.fault.Message == "" {
		return ""
	}
	return `; server message: "` + a.key.sanitize(a.fault.Message, maxText) + `"`
}

// skew returns the clock skew between the store and this machine, or 0 if the response has no Date header.
func (a response) skew() time.Duration {
	date, err := http.ParseTime(a.header.Get("Date"))
	if err != nil {
		return 0
	}
	return time.Since(date).Abs().Round(time.Minute)
}

// explainClockSkew explains a signature whose timestamp is out of range.
func (a response) explainClockSkew() string {
	by := ""
	if skew := a.skew(); skew > 0 {
		by = " by " + strings.TrimSuffix(skew.String(), "0s")
	}
	return "this machine's clock differs from the store's" + by + ": set the clock, for example with NTP"
}

// explainNoResponse returns the error for a request that got no complete response. It does not wrap err, whose text may
// be controlled by the remote side.
func explainNoResponse(host string, k key, err error) error {
	if op, ok := errors.AsType[*net.OpError](err); ok && op.Op == "proxyconnect" {
		host = "the proxy for " + host
	}
	var (
		name    *net.DNSError
		invalid x509.CertificateInvalidError
	)
	switch {
	case errors.As(err, &name):
		return fmt.Errorf("cannot resolve %s (%s): check the URL and this machine's resolver",
			host, k.sanitize(name.Err, maxText))
	case errors.Is(err, context.DeadlineExceeded):
		return fmt.Errorf("request to %s timed out", host)
	case errors.As(err, new(x509.UnknownAuthorityError)):
		return fmt.Errorf("the certificate of %s is signed by an unknown authority: add the CA to this machine's root certificates",
			host)
	case errors.As(err, new(x509.HostnameError)):
		return fmt.Errorf("the certificate of %s is for a different host name: use that name in the URL", host)
	case errors.As(err, &invalid) && invalid.Reason == x509.Expired:
		return fmt.Errorf("the certificate of %s has expired or is not yet valid: check this machine's clock, or renew it", host)
	case errors.As(err, new(tls.RecordHeaderError)):
		return fmt.Errorf("%s does not speak TLS: check the port in the URL", host)
	}
	for op := new(net.OpError); errors.As(err, &op); {
		err = op.Err // Strip the ephemeral port, so that the same fault always has the same text.
	}
	return fmt.Errorf("connection to %s failed: %s", host, k.sanitize(err.Error(), maxText))
}
