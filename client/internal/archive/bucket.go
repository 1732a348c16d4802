package archive

import (
	"bytes"
	"context"
	"crypto/md5"
	"encoding/base64"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net/http"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/minio/minio-go/v7"
	"github.com/minio/minio-go/v7/pkg/encrypt"
	"github.com/minio/minio-go/v7/pkg/s3utils"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/sys/wake"
)

const (
	// An upload holds two parts in memory. S3 accepts maxParts parts, which limits a backup to 78 GiB.
	partBytes = 8 << 20
	maxParts  = 10000
	// A write waits for the part in flight for pageDelay per [kv.PageBytes], but at most for maxWriteDelay; see [upload].
	pageDelay     = time.Second
	maxWriteDelay = 8 * time.Second
	// abortTimeout limits the cleanup after a failed upload, which also delays the exit after Ctrl-C.
	abortTimeout = 5 * time.Second
	// regionRetryPause is the library's average pause between two attempts.
	regionRetryPause = 500 * time.Millisecond
)

// errUnavailable describes a failure of the network or the object store.
var errUnavailable = errors.New("the object store is unavailable")

var urlPattern = regexp.MustCompile(`^[A-Za-z][A-Za-z0-9]*://`)

// isURL accepts any scheme, so that an unsupported one is rejected instead of being mistaken for a path.
func isURL(location string) bool { return urlPattern.MatchString(location) }

// CheckLocation returns an error if location is a URL, but not a valid S3 URL.
func CheckLocation(location string) error {
	if !isURL(location) {
		return nil
	}
	_, _, err := parseURL(location)
	return err
}

// parseURL splits s3://BUCKET/PREFIX. As in the AWS CLI, the prefix is not percent-encoded. The returned prefix is empty
// or ends with a slash. Errors do not quote the URL, which may contain a password.
func parseURL(location string) (name, prefix string, err error) {
	rest, ok := strings.CutPrefix(location, "s3://")
	if !ok {
		return "", "", errors.New("unsupported URL: use s3://BUCKET/PREFIX, and set AWS_ENDPOINT_URL for stores other than AWS")
	}

	name, prefix, _ = strings.Cut(rest, "/")
	if s3utils.CheckValidBucketName(name) != nil || strings.Contains(name, ":") {
		return "", "", errors.New("invalid bucket name: use s3://BUCKET/PREFIX, without a host, port or access key")
	}
	if prefix == "" {
		return name, "", nil
	}

	prefix = strings.TrimSuffix(prefix, "/")
	if prefix == "." || !fs.ValidPath(prefix) {
		return "", "", fmt.Errorf(`invalid prefix %q: it must be UTF-8, without empty, "." or ".." segments`, prefix)
	}
	return name, prefix + "/", nil
}

// bucket is the [storage] under an S3 prefix.
type bucket struct {
	s3         *minio.Core
	name       string
	prefix     string             // empty, or ends with a slash
	encryption encrypt.ServerSide // of uploads; may be nil
	versionID  string             // of the latest upload
}

func openBucket(ctx context.Context, location string, opts Options) (*bucket, error) {
	name, prefix, err := parseURL(location)
	if err != nil {
		return nil, err
	}

	encryption, err := opts.Encryption.headers()
	if err != nil {
		return nil, err
	}
	s3, err := newS3Client(ctx, opts.Timeout)
	if err != nil {
		return nil, err
	}

	b := &bucket{s3: s3, name: name, prefix: prefix, encryption: encryption}
	return b, b.awaitRegion(ctx)
}

// awaitRegion makes the library look up the bucket's region, unless one is configured. The library caches the result,
// but this is the only request that it does not retry. A rejection is left to the next request, which can explain it better.
func (b *bucket) awaitRegion(ctx context.Context) error {
	for attempt := 1; ; attempt++ {
		_, err := b.s3.GetBucketLocation(ctx, b.name)
		if err = b.wrap("find the region of", "", err); !errors.Is(err, errUnavailable) {
			return nil
		}
		if attempt == maxAttempts || wake.Sleep(ctx, regionRetryPause) != nil {
			return err
		}
	}
}

// root returns the same bucket without a prefix.
func (b *bucket) root() *bucket { return &bucket{s3: b.s3, name: b.name} }

func (b *bucket) location(name string) string { return "s3://" + b.name + "/" + b.prefix + name }

func (b *bucket) list(ctx context.Context, fn func(name string, size int64)) error {
	for object := range b.s3.ListObjectsIter(ctx, b.name, minio.ListObjectsOptions{Prefix: b.prefix + namePrefix}) {
		if object.Err != nil {
			return b.wrap("list", "", object.Err)
		}
		fn(strings.TrimPrefix(object.Key, b.prefix), object.Size)
	}
	return ctx.Err() // a canceled listing may end without an error
}

func (b *bucket) open(ctx context.Context, name string) (io.ReadCloser, int64, error) {
	body, info, _, err := b.s3.GetObject(ctx, b.name, b.prefix+name, minio.GetObjectOptions{})
	if err != nil {
		return nil, 0, b.wrap("read", name, err)
	}
	return download{body}, info.Size, nil
}

// download explains read errors, because "unexpected EOF" would suggest a truncated backup.
type download struct{ io.ReadCloser }

func (d download) Read(b []byte) (int, error) {
	n, err := d.ReadCloser.Read(b)
	if err != nil && !errors.Is(err, io.EOF) {
		err = fmt.Errorf("%w: %w", errUnavailable, err)
	}
	return n, err
}

// create uses a multipart upload, which is invisible until it is completed. The library's PutObject would need a pipe,
// and completes the upload if its reader fails with [io.ErrUnexpectedEOF].
func (b *bucket) create(ctx context.Context, name string, write func(io.Writer) error) error {
	id, err := b.s3.NewMultipartUpload(ctx, b.name, b.prefix+name, minio.PutObjectOptions{ServerSideEncryption: b.encryption})
	if err != nil {
		return b.wrap("upload", name, err)
	}

	ctx, cancel := context.WithCancel(ctx)
	defer cancel()

	u := &upload{ctx: ctx, bucket: b, name: name, id: id, buffer: make([]byte, 0, partBytes)}
	err = write(u)
	if err == nil {
		err = u.complete()
	}
	if err != nil {
		cancel()
		u.abort()
	}
	return err
}

func (b *bucket) rename(ctx context.Context, from, to string) error {
	source := minio.CopySrcOptions{Bucket: b.name, Object: b.prefix + from}
	target := minio.CopyDestOptions{Bucket: b.name, Object: b.prefix + to, Encryption: b.encryption}

	// CopyObject is limited to 5 GiB, but only it satisfies a policy that requires encryption with every request.
	_, err := b.s3.ComposeObject(ctx, target, source)
	if minio.ToErrorResponse(err).StatusCode == http.StatusForbidden && b.encryption != nil {
		_, err = b.s3.Client.CopyObject(ctx, target, source)
	}
	if err != nil {
		return b.wrap("rename", from, err)
	}
	return b.remove(ctx, from)
}

func (b *bucket) remove(ctx context.Context, name string) error {
	return b.wrap("delete", name, b.s3.RemoveObject(ctx, b.name, b.prefix+name, minio.RemoveObjectOptions{}))
}

// isVersioned relies on the upload's response, because querying the bucket would need another permission. S3 calls the
// version "null" while versioning is suspended.
func (b *bucket) isVersioned() bool { return b.versionID != "" && b.versionID != "null" }

// wrap classifies an error of the library, and adds the operation and a remedy. It returns nil if err is nil.
func (b *bucket) wrap(operation, name string, err error) error {
	if err == nil {
		return nil
	}

	response, _ := errors.AsType[minio.ErrorResponse](err)
	detail := response.Code + ": " + strings.TrimSuffix(response.Message, ".")
	switch status := response.StatusCode; {
	case errors.Is(err, context.Canceled):
	case response.Code == minio.NoSuchKey:
		err = fs.ErrNotExist
	case response.Code == minio.NoSuchBucket:
		err = fmt.Errorf("bucket %s does not exist at %s: create it, or check AWS_ENDPOINT_URL", b.name, b.s3.EndpointURL())
	case status == http.StatusForbidden:
		err = fmt.Errorf("%w (%s): %s", fs.ErrPermission, detail, b.remedyForDenial(operation, response.Code))
	case status == 0 || status == http.StatusTooManyRequests || status >= http.StatusInternalServerError:
		err = fmt.Errorf("%w: %w", errUnavailable, err)
	default:
		err = errors.New(detail)
	}
	return fmt.Errorf("%s %s: %w", operation, b.location(name), err)
}

// remedyForDenial returns the advice for status 403 with the given error code.
func (b *bucket) remedyForDenial(operation, code string) string {
	const checkKey = "check the access key and its permissions"
	switch code {
	case minio.AccessDenied:
		if operation == "upload" && b.encryption == nil {
			return checkKey + ", and whether a policy requires --sse"
		}
		return checkKey
	case "InvalidAccessKeyId", "SignatureDoesNotMatch", "InvalidToken", "InvalidTokenId", "ExpiredToken":
		return checkKey
	case "InvalidObjectState":
		return "retrieve the object from its archive storage class first"
	case "RequestTimeTooSkewed":
		return "correct this machine's clock"
	}
	// Each provider has a code of its own for this.
	return "if the store requires BUCKET.HOST addresses, set AWS_S3_ADDRESSING_STYLE=virtual"
}

// upload is a writer that sends its input as the parts of a multipart upload, one at a time.
//
// A replica retains a backup's read view for only 10 s after each page, and a busy map may have compacted that revision.
// Blocking for a whole part would therefore fail on a slow link, and so would filling the next part immediately and then
// blocking. Instead, writes proceed slowly while a part is in flight, so that the backup keeps requesting pages.
type upload struct {
	ctx    context.Context
	bucket *bucket
	name   string
	id     string
	buffer []byte // the next part

	// done is closed when the latest part has been sent, and is nil before the first. Until it is closed, the sending
	// goroutine owns the fields below it.
	done    chan struct{}
	sending []byte
	parts   []minio.CompletePart
	// repeated is the encryption to request with each part and the completion, if the store's policy demands that. AWS
	// accepts it only when the upload starts, whereas MinIO applies the policy to every request.
	repeated encrypt.ServerSide
	err      error
}

func (u *upload) key() string { return u.bucket.prefix + u.name }

func (u *upload) Write(b []byte) (written int, err error) {
	if u.done != nil {
		select {
		case <-u.done:
		case <-time.After(min(pageDelay*time.Duration(len(b))/kv.PageBytes, maxWriteDelay)):
		}
	}

	for written < len(b) {
		if len(u.buffer) == partBytes {
			if err := u.startPart(); err != nil {
				return written, err
			}
		}

		n := min(len(b)-written, partBytes-len(u.buffer))
		u.buffer = append(u.buffer, b[written:written+n]...)
		written += n
	}
	return written, nil
}

// wait blocks until no part is in flight, and returns the error of the latest one.
func (u *upload) wait() error {
	if u.done != nil {
		<-u.done
	}
	return u.err
}

// startPart waits for the previous part, and then sends the buffer in the background.
func (u *upload) startPart() error {
	if err := u.wait(); err != nil {
		return err
	}

	u.sending, u.buffer = u.buffer, slices.Grow(u.sending[:0], partBytes)
	u.done = make(chan struct{})
	go func() {
		defer close(u.done)
		u.err = u.sendPart()
	}()
	return nil
}

func (u *upload) sendPart() error {
	number := len(u.parts) + 1
	if number > maxParts {
		return fmt.Errorf("the backup exceeds the upload limit of %d GiB: save it to a directory", maxParts*partBytes>>30)
	}

	part, err := u.putPart(number)
	if errors.Is(err, fs.ErrPermission) && u.repeated == nil && u.bucket.encryption != nil {
		u.repeated = u.bucket.encryption
		part, err = u.putPart(number)
	}
	if err != nil {
		return err
	}

	u.parts = append(u.parts, minio.CompletePart{PartNumber: number, ETag: part.ETag})
	return nil
}

func (u *upload) putPart(number int) (minio.ObjectPart, error) {
	// More object stores support Content-MD5 than chunked signatures, and buckets with object lock require a checksum.
	sum := md5.Sum(u.sending)
	opts := minio.PutObjectPartOptions{Md5Base64: base64.StdEncoding.EncodeToString(sum[:]), DisableContentSha256: true}
	if u.repeated != nil {
		opts.CustomHeader = http.Header{}
		u.repeated.Marshal(opts.CustomHeader)
	}

	body := bytes.NewReader(u.sending)
	part, err := u.bucket.s3.PutObjectPart(u.ctx, u.bucket.name, u.key(), u.id, number, body, body.Size(), opts)
	return part, u.bucket.wrap("upload", u.name, err)
}

// complete sends the last part and makes the object visible.
func (u *upload) complete() error {
	if err := u.startPart(); err != nil {
		return err
	}
	if err := u.wait(); err != nil {
		return err
	}

	opts := minio.PutObjectOptions{ServerSideEncryption: u.repeated}
	info, err := u.bucket.s3.CompleteMultipartUpload(u.ctx, u.bucket.name, u.key(), u.id, u.parts, opts)
	u.bucket.versionID = info.VersionID
	return u.bucket.wrap("upload", u.name, err)
}

// abort discards the parts. If that fails, they stay invisible until the bucket's lifecycle rule deletes them.
func (u *upload) abort() {
	_ = u.wait() // the upload has already failed

	ctx, cancel := context.WithTimeout(context.WithoutCancel(u.ctx), abortTimeout)
	defer cancel()
	_ = u.bucket.s3.AbortMultipartUpload(ctx, u.bucket.name, u.key(), u.id)
}
