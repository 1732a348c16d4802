// Package fakebucket is an in-memory object store that implements the subset of the S3 API used by the monitors. It can
// inject latency, outages and incorrect behavior. It checks the access key ID but not the signature.
//
// The package is for tests. It may import the rest of pkg, except the library.
package fakebucket

import (
	"crypto/sha256"
	"fmt"
	"io"
	"maps"
	"net/http"
	"strings"
	"sync"
	"time"
)

const (
	// Bucket is the name of the only bucket.
	Bucket = "votes"
	// Key is the contents of an access key file that the store accepts.
	Key = keyID + "\nfakesecret\n"

	keyID = "FAKEKEY"
	// maxObject is the maximum object size, in bytes.
	maxObject = 1 << 20
)

// Faults configures fault injection. The zero value injects no faults.
type Faults struct {
	Delay time.Duration // per request: half before it takes effect, half after
	// Unavailable drops every request without responding, so the client blocks until it times out.
	Unavailable bool
	// DropWriteResponses applies every write but never responds to it.
	DropWriteResponses bool
	// WriteDelay, if nonzero, applies every write after this delay, even if the client has timed out.
	WriteDelay time.Duration

	IgnoreConditions bool // every write succeeds
	CheckBeforeBody  bool // a write's precondition is checked only before its body is read
	// CommitGap, if nonzero, is the time between the only check of a write's precondition, after its body, and its commit.
	CommitGap time.Duration

	IgnoreIfNoneMatch bool // a create-if-absent write also overwrites an existing object
	UnquotedETags     bool // If-Match matches only an ETag without its quotes, as in some versions of Ceph
	// WriteInterval is the minimum interval between writes to an object. A write that arrives sooner fails with status
	// 429, regardless of its precondition.
	WriteInterval time.Duration
}

// Store is the fake object store's [http.Handler]. It is safe for concurrent use.
type Store struct {
	closed    chan struct{}
	closeOnce sync.Once

	mu            sync.Mutex // guards the fields below
	faults        Faults
	objects       map[string][]byte // keyed by path, such as /votes/prefix/name
	reads, writes int

	writtenAt map[string]time.Time // keyed by path; used only with WriteInterval
}

// New returns a store with an empty bucket and no faults.
func New() *Store {
	return &Store{closed: make(chan struct{}), objects: map[string][]byte{}, writtenAt: map[string]time.Time{}}
}

// Close aborts all blocked requests.
func (s *Store) Close() { s.closeOnce.Do(func() { close(s.closed) }) }

// SetFaults sets the faults injected into subsequent requests.
func (s *Store) SetFaults(f Faults) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.faults = f
}

// Objects returns the contents of all objects, keyed by path.
func (s *Store) Objects() map[string][]byte {
	s.mu.Lock()
	defer s.mu.Unlock()
	return maps.Clone(s.objects)
}

// SetObjects replaces all objects. Tests use it to empty the bucket or roll it back to an earlier result of Objects.
func (s *Store) SetObjects(objects map[string][]byte) {
	s.mu.Lock()
	defer s.mu.Unlock()
	clear(s.objects)
	maps.Copy(s.objects, objects)
}

// Requests returns the number of read and write requests received.
func (s *Store) Requests() (reads, writes int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.reads, s.writes
}

// ServeHTTP implements [http.Handler].
func (s *Store) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	faults, preconditionMet := s.beginRequest(r)
	body, err := io.ReadAll(io.LimitReader(r.Body, maxObject))
	if err != nil {
		return
	}
	if faults.Unavailable {
		s.neverRespond(r)
	}
	isWrite := r.Method == http.MethodPut
	s.sleep(faults.Delay / 2)
	if isWrite {
		s.sleep(faults.WriteDelay)
	}
	skipPrecondition := faults.IgnoreConditions || (faults.CheckBeforeBody && preconditionMet)
	if isWrite && faults.CommitGap > 0 {
		s.mu.Lock()
		skipPrecondition = skipPrecondition || s.preconditionHolds(r)
		s.mu.Unlock()
		s.sleep(faults.CommitGap)
	}
	resp := s.apply(r, body, skipPrecondition)
	s.sleep(faults.Delay / 2)
	if isWrite && faults.DropWriteResponses {
		s.neverRespond(r)
	}
	if resp.etag != "" {
		w.Header().Set("ETag", resp.etag)
	}
	w.WriteHeader(resp.status)
	_, _ = w.Write(resp.body)
}

// beginRequest counts a request. It returns the current faults and whether the request's precondition currently holds.
func (s *Store) beginRequest(r *http.Request) (f Faults, preconditionMet bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if r.Method == http.MethodGet {
		s.reads++
	} else {
		s.writes++
	}
	return s.faults, s.preconditionHolds(r)
}

// preconditionHolds reports whether a write's precondition holds. The caller must hold s.mu.
func (s *Store) preconditionHolds(r *http.Request) bool {
	data, exists := s.objects[r.URL.Path]
	if etag := r.Header.Get("If-Match"); etag != "" {
		if s.faults.UnquotedETags {
			etag = `"` + etag + `"`
		}
		return exists && etag == computeETag(data)
	}
	return !exists || r.Header.Get("If-None-Match") == "" || s.faults.IgnoreIfNoneMatch
}

// allowWrite reports whether WriteInterval permits a write now, and records it if so. The caller must hold s.mu.
func (s *Store) allowWrite(path string) bool {
	if s.faults.WriteInterval == 0 {
		return true
	}
	if time.Since(s.writtenAt[path]) < s.faults.WriteInterval {
		return false
	}
	s.writtenAt[path] = time.Now()
	return true
}

type response struct {
	status int
	etag   string
	body   []byte
}

func errorResponse(status int, code string) response {
	return response{status: status, body: fmt.Appendf(nil, "<Error><Code>%s</Code></Error>", code)}
}

// apply executes a request. If skipPrecondition is true, a write's precondition is ignored.
func (s *Store) apply(r *http.Request, body []byte, skipPrecondition bool) response {
	s.mu.Lock()
	defer s.mu.Unlock()
	data, exists := s.objects[r.URL.Path]
	switch {
	case !strings.Contains(r.Header.Get("Authorization"), "Credential="+keyID+"/"):
		return errorResponse(http.StatusForbidden, "InvalidAccessKeyId")
	case !strings.HasPrefix(r.URL.Path, "/"+Bucket+"/"):
		return errorResponse(http.StatusNotFound, "NoSuchBucket")
	case r.Method != http.MethodGet && !s.allowWrite(r.URL.Path):
		return errorResponse(http.StatusTooManyRequests, "TooManyRequests")
	case r.Method == http.MethodDelete:
		delete(s.objects, r.URL.Path)
		return response{status: http.StatusNoContent}
	case r.Method == http.MethodPut && (skipPrecondition || s.preconditionHolds(r)):
		s.objects[r.URL.Path] = body
		return response{status: http.StatusOK, etag: computeETag(body)}
	case !exists:
		return errorResponse(http.StatusNotFound, "NoSuchKey")
	case r.Method == http.MethodGet:
		return response{http.StatusOK, computeETag(data), data}
	}
	return errorResponse(http.StatusPreconditionFailed, "PreconditionFailed")
}

// computeETag depends only on the content, as in S3.
func computeETag(data []byte) string { return fmt.Sprintf(`"%.16x"`, sha256.Sum256(data)) }

// sleep waits for d, or aborts the request without a response if the store is closed first.
func (s *Store) sleep(d time.Duration) {
	if d == 0 {
		return
	}
	select {
	case <-time.After(d):
	case <-s.closed:
		panic(http.ErrAbortHandler)
	}
}

// neverRespond blocks until the client disconnects, then aborts the request without a response.
func (s *Store) neverRespond(r *http.Request) {
	select {
	case <-r.Context().Done():
	case <-s.closed:
	}
	panic(http.ErrAbortHandler)
}
