// Package fakebucket is a store with the part of S3's API that the monitors use. It keeps its objects in memory, and
// can be slow, away, or wrong. It checks the id of a key, and not the signature.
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
	// Key is the content of a key file that the store accepts.
	Key = keyID + "\nfakesecret\n"

	keyID = "FAKEKEY"
	// maxObject bounds an object, in bytes.
	maxObject = 1 << 20
)

// Faults says how the store behaves. The zero value is a good store.
type Faults struct {
	Delay time.Duration // of each request: half before it takes effect, and half after
	// Away drops each request. Its sender gets no answer, and waits until it gives up.
	Away bool
	// LosesResponses carries out each write, and never answers it.
	LosesResponses bool
	// WritesAfter, if not 0, carries out each write after this time, also if its sender has given up.
	WritesAfter time.Duration

	IgnoresConditions bool // each write succeeds
	ChecksBeforeBody  bool // the condition of a write is checked before its body is read, and not again

	IgnoresIfNoneMatch bool // a write that may only create an object also replaces one
	UnquotedETags      bool // If-Match matches only an ETag without its quotes, as in some versions of Ceph
	// WriteInterval is the least time between two writes to an object. An earlier one gets 429, whatever its condition.
	WriteInterval time.Duration
}

// Store is an [http.Handler]. Its methods may be called concurrently.
type Store struct {
	closed    chan struct{}
	closeOnce sync.Once

	mu            sync.Mutex // guards the fields below
	faults        Faults
	objects       map[string][]byte // by path, such as /votes/prefix/name
	reads, writes int

	writtenAt map[string]time.Time // by path; only with WriteInterval
}

// New returns a good store with an empty bucket.
func New() *Store {
	return &Store{closed: make(chan struct{}), objects: map[string][]byte{}, writtenAt: map[string]time.Time{}}
}

// Close ends all requests that wait.
func (s *Store) Close() { s.closeOnce.Do(func() { close(s.closed) }) }

// SetFaults sets the behaviour for the requests that arrive from now on.
func (s *Store) SetFaults(f Faults) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.faults = f
}

// Objects returns the content of all objects, by path.
func (s *Store) Objects() map[string][]byte {
	s.mu.Lock()
	defer s.mu.Unlock()
	return maps.Clone(s.objects)
}

// SetObjects replaces all objects. It deletes them, or puts back an earlier result of Objects.
func (s *Store) SetObjects(objects map[string][]byte) {
	s.mu.Lock()
	defer s.mu.Unlock()
	clear(s.objects)
	maps.Copy(s.objects, objects)
}

// Requests returns the numbers of reads and of writes that have arrived.
func (s *Store) Requests() (reads, writes int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.reads, s.writes
}

// ServeHTTP implements [http.Handler].
func (s *Store) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	faults, isAllowed := s.arrive(r)
	body, err := io.ReadAll(io.LimitReader(r.Body, maxObject))
	if err != nil {
		return
	}
	if faults.Away {
		s.neverRespond(r)
	}
	isWrite := r.Method == http.MethodPut
	s.sleep(faults.Delay / 2)
	if isWrite {
		s.sleep(faults.WritesAfter)
	}
	a := s.apply(r, body, faults.IgnoresConditions || (faults.ChecksBeforeBody && isAllowed))
	s.sleep(faults.Delay / 2)
	if isWrite && faults.LosesResponses {
		s.neverRespond(r)
	}
	if a.etag != "" {
		w.Header().Set("ETag", a.etag)
	}
	w.WriteHeader(a.status)
	_, _ = w.Write(a.body)
}

// arrive counts a request. It returns the faults, and whether the request's condition holds now.
func (s *Store) arrive(r *http.Request) (f Faults, isAllowed bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if r.Method == http.MethodGet {
		s.reads++
	} else {
		s.writes++
	}
	return s.faults, s.holdsCondition(r)
}

// holdsCondition reports whether the condition of a write holds. The caller holds s.mu.
func (s *Store) holdsCondition(r *http.Request) bool {
	data, exists := s.objects[r.URL.Path]
	if etag := r.Header.Get("If-Match"); etag != "" {
		if s.faults.UnquotedETags {
			etag = `"` + etag + `"`
		}
		return exists && etag == etagOf(data)
	}
	return !exists || r.Header.Get("If-None-Match") == "" || s.faults.IgnoresIfNoneMatch
}

// admitsWrite reports whether WriteInterval allows a write now, and counts it if so. The caller holds s.mu.
func (s *Store) admitsWrite(path string) bool {
	if s.faults.WriteInterval == 0 {
		return true
	}
	if time.Since(s.writtenAt[path]) < s.faults.WriteInterval {
		return false
	}
	s.writtenAt[path] = time.Now()
	return true
}

// response is the result of a request.
type response struct {
	status int
	etag   string
	body   []byte
}

func rejection(status int, code string) response {
	return response{status: status, body: fmt.Appendf(nil, "<Error><Code>%s</Code></Error>", code)}
}

// apply carries out a request. With skipsCondition, a write succeeds whatever its condition.
func (s *Store) apply(r *http.Request, body []byte, skipsCondition bool) response {
	s.mu.Lock()
	defer s.mu.Unlock()
	data, exists := s.objects[r.URL.Path]
	switch {
	case !strings.Contains(r.Header.Get("Authorization"), "Credential="+keyID+"/"):
		return rejection(http.StatusForbidden, "InvalidAccessKeyId")
	case !strings.HasPrefix(r.URL.Path, "/"+Bucket+"/"):
		return rejection(http.StatusNotFound, "NoSuchBucket")
	case r.Method != http.MethodGet && !s.admitsWrite(r.URL.Path):
		return rejection(http.StatusTooManyRequests, "TooManyRequests")
	case r.Method == http.MethodDelete:
		delete(s.objects, r.URL.Path)
		return response{status: http.StatusNoContent}
	case r.Method == http.MethodPut && (skipsCondition || s.holdsCondition(r)):
		s.objects[r.URL.Path] = body
		return response{status: http.StatusOK, etag: etagOf(body)}
	case !exists:
		return rejection(http.StatusNotFound, "NoSuchKey")
	case r.Method == http.MethodGet:
		return response{http.StatusOK, etagOf(data), data}
	}
	return rejection(http.StatusPreconditionFailed, "PreconditionFailed")
}

// etagOf depends only on the content, as in S3.
func etagOf(data []byte) string { return fmt.Sprintf(`"%.16x"`, sha256.Sum256(data)) }

// sleep waits for d. If the store is closed first, it ends the request without an answer.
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

// neverRespond waits until the sender has given up, and ends the request without an answer.
func (s *Store) neverRespond(r *http.Request) {
	select {
	case <-r.Context().Done():
	case <-s.closed:
	}
	panic(http.ErrAbortHandler)
}
