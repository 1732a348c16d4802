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
	// maxCodeLen limits an error code or region quoted in an error, and maxTextLen any other untrusted text, in bytes.
	maxCodeLen, maxTextLen = 40, 140
	// maxSkew is the clock skew that Amazon S3 tolerates in a signature.
	maxSkew = 15 * time.Minute
)

// response is an object store's response to a request.
type response struct {
	method, host string // of the request
	key          key    // credentials that signed the request

	status  int
	header  http.Header
	body    []byte
	s3Error struct{ Code, Message, Region string } // S3 error from the body, if any
}

// newResponse decodes a response whose body has already been read.
func newResponse(req *http.Request, k key, res *http.Response, body []byte) response {
	resp := response{method: req.Method, host: req.URL.Host, key: k, status: res.StatusCode, header: res.Header, body: body}
	if resp.status != http.StatusOK {
		_ = xml.Unmarshal(body, &resp.s3Error) // Any other body leaves the code empty.
	}
	return resp
}

func (r response) etag() string { return r.header.Get("ETag") }

// isSuccess reports whether the object was read or written. Any web server can return 200, so an ETag is also required.
// It must be strong, because a weak ETag never matches a precondition.
func (r response) isSuccess() bool {
	return r.status == http.StatusOK && strings.Trim(r.etag(), `"`) != "" && !strings.HasPrefix(r.etag(), "W/")
}

// isMissing reports whether the bucket exists but the object does not.
func (r response) isMissing() bool {
	return r.status == http.StatusNotFound && r.s3Error.Code == "NoSuchKey"
}

// isRejection reports whether a write lost to another modification of the object, and therefore had no effect. Status
// 409 means that the other modification was concurrent.
func (r response) isRejection() bool {
	return r.status == http.StatusPreconditionFailed || r.status == http.StatusConflict || r.isMissing()
}

// isThrottled reports whether the store is rate limiting requests, in which case nothing is known about the
// precondition.
func (r response) isThrottled() bool {
	return r.status == http.StatusTooManyRequests ||
		(r.status == http.StatusServiceUnavailable && strings.HasPrefix(r.s3Error.Code, "SlowDown"))
}

// err returns the error for an unexpected response.
func (r response) err() error {
	code := r.key.sanitize(r.s3Error.Code, maxCodeLen)
	return fmt.Errorf("%s (%s)", r.explain(), strings.TrimSpace(fmt.Sprint(r.status, " ", code)))
}

// explain returns the cause of an unexpected response and its remedy.
func (r response) explain() string {
	const urlForm = "write the URL as https://HOST/BUCKET/PREFIX, with the host and port of the S3 API"
	region := r.key.sanitize(cmp.Or(r.s3Error.Region, r.header.Get("X-Amz-Bucket-Region")), maxCodeLen)
	isDenied := r.status == http.StatusUnauthorized || r.status == http.StatusForbidden

	switch code := r.s3Error.Code; {
	case r.status == http.StatusOK && strings.Trim(r.etag(), `"`) == "":
		return r.host + " responded without an ETag, so it is not an S3 store: " + urlForm
	case r.status == http.StatusOK:
		return "the store returned a weak ETag, which cannot match a condition: remove any proxy or cache in front of it"
	case r.status/100 == 3 && region != "":
		return fmt.Sprintf("the bucket is in region %s: use that region's host, and put the region on the third line of the key file",
			region)
	case r.status/100 == 3:
		return r.host + " responded with a redirect, which is never followed: " + urlForm
	case code == "InvalidAccessKeyId":
		return "unknown access key ID: check the first line of the key file"
	case code == "ExpiredToken", code == "InvalidToken", code == "InvalidTokenId":
		return "the session token is missing, invalid or expired: write current credentials to the key file"
	case code == "RequestTimeTooSkewed", (isDenied || r.status == http.StatusBadRequest) && r.skew() >= maxSkew:
		return r.explainClockSkew()
	case code == "SignatureDoesNotMatch":
		return "invalid secret access key: check the second line of the key file"
	case code == "NoSuchBucket":
		return "bucket not found: create it, or correct BUCKET in https://HOST/BUCKET/PREFIX"
	case code == "AuthorizationHeaderMalformed" && region != "" && region != r.key.region:
		return fmt.Sprintf("the bucket is in region %s: put the region on the third line of the key file", region)
	case code == "AuthorizationHeaderMalformed", code == "InvalidRegion", code == "InvalidRegionName":
		return "the store rejected the region: put the bucket's region on the third line of the key file" + r.messageSuffix()
	case isDenied && code != "" && r.method == http.MethodGet:
		return "the access key is invalid or lacks read permission: grant s3:GetObject, and s3:ListBucket to detect missing objects" +
			r.messageSuffix()
	case isDenied && code != "":
		return "the access key lacks write permission: grant s3:PutObject" + r.messageSuffix()
	case r.status == http.StatusNotImplemented && r.method == http.MethodPut:
		return "the store does not support conditional writes: use another store"
	case r.isThrottled():
		return "the store is throttling requests: try again later"
	case r.status/100 == 5:
		return "the store returned a server error: try again later" + r.messageSuffix()
	case code == "":
		return r.host + " does not appear to be an S3 store: " + urlForm + r.messageSuffix()
	}
	return "the store rejected the request" + r.messageSuffix()
}

// messageSuffix returns the store's error message formatted as a suffix, or "".
func (r response) messageSuffix() string {
	if r.s3Error.Message == "" {
		return ""
	}
	return `; server message: "` + r.key.sanitize(r.s3Error.Message, maxTextLen) + `"`
}

// skew returns the clock skew between the store and this machine, or 0 if the response has no Date header.
func (r response) skew() time.Duration {
	date, err := http.ParseTime(r.header.Get("Date"))
	if err != nil {
		return 0
	}
	return time.Since(date).Abs().Round(time.Minute)
}

// explainClockSkew explains a signature whose timestamp is out of range.
func (r response) explainClockSkew() string {
	skewText := ""
	if skew := r.skew(); skew > 0 {
		skewText = " by " + strings.TrimSuffix(skew.String(), "0s")
	}
	return "this machine's clock differs from the store's" + skewText + ": set the clock, for example with NTP"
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
			host, k.sanitize(name.Err, maxTextLen))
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
	return fmt.Errorf("connection to %s failed: %s", host, k.sanitize(err.Error(), maxTextLen))
}
