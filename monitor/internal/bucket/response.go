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
	// maxWord bounds a code or a region in an error, and maxText any other foreign text, in bytes.
	maxWord, maxText = 40, 140
	// maxSkew is how far the clock of a signature may be from that of Amazon's S3.
	maxSkew = 15 * time.Minute
)

// response is a store's answer to a request.
type response struct {
	method, host string // of the request
	key          key    // that has signed it

	status int
	header http.Header
	body   []byte
	fault  struct{ Code, Message, Region string } // the error of S3 in the body, if there is one
}

// newResponse decodes a response, whose body was read.
func newResponse(req *http.Request, k key, res *http.Response, body []byte) response {
	a := response{method: req.Method, host: req.URL.Host, key: k, status: res.StatusCode, header: res.Header, body: body}
	if a.status != http.StatusOK {
		_ = xml.Unmarshal(body, &a.fault) // Any other body has no code.
	}
	return a
}

func (a response) etag() string { return a.header.Get("ETag") }

// isSuccess reports whether the object was read or written. Any web server can answer 200, so that alone is no proof.
// A weak ETag matches no condition.
func (a response) isSuccess() bool {
	return a.status == http.StatusOK && strings.Trim(a.etag(), `"`) != "" && !strings.HasPrefix(a.etag(), "W/")
}

// isMissing reports whether the bucket is there, and the object is not.
func (a response) isMissing() bool {
	return a.status == http.StatusNotFound && a.fault.Code == "NoSuchKey"
}

// isRejection reports whether a write has lost against another change of the object, and so has no effect. With 409, the
// other one was under way at the same time.
func (a response) isRejection() bool {
	return a.status == http.StatusPreconditionFailed || a.status == http.StatusConflict || a.isMissing()
}

// isThrottled reports whether the store asks for fewer requests. That says nothing about the condition of a write.
func (a response) isThrottled() bool {
	return a.status == http.StatusTooManyRequests ||
		(a.status == http.StatusServiceUnavailable && strings.HasPrefix(a.fault.Code, "SlowDown"))
}

// err describes an answer that was not expected.
func (a response) err() error {
	return fmt.Errorf("%s (%s)", a.explain(), strings.TrimSpace(fmt.Sprint(a.status, " ", a.key.sanitize(a.fault.Code, maxWord))))
}

// explain returns the cause of an answer that was not expected, and what to do about it.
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

// quote returns the store's own words as the end of a sentence, or "".
func (a response) quote() string {
	if a.fault.Message == "" {
		return ""
	}
	return `; server message: "` + a.key.sanitize(a.fault.Message, maxText) + `"`
}

// skew returns how far the store's clock is from this machine's, or 0 if the answer has no date.
func (a response) skew() time.Duration {
	date, err := http.ParseTime(a.header.Get("Date"))
	if err != nil {
		return 0
	}
	return time.Since(date).Abs().Round(time.Minute)
}

// explainClockSkew is the advice for a signature that is too old or too new.
func (a response) explainClockSkew() string {
	by := ""
	if skew := a.skew(); skew > 0 {
		by = " by " + strings.TrimSuffix(skew.String(), "0s")
	}
	return "this machine's clock differs from the store's" + by + ": set the clock, for example with NTP"
}

// explainNoResponse describes the error of a request that has no complete answer. The result does not wrap err, whose
// text may come from the other side.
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
		err = op.Err // Without the port of this connection, the same fault has the same text each time.
	}
	return fmt.Errorf("connection to %s failed: %s", host, k.sanitize(err.Error(), maxText))
}
