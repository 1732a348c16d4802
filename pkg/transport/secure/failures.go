package secure

import (
	"errors"
	"io"
	"net"
	"sync"
	"syscall"
	"time"

	"github.com/rs/zerolog"
)

// Failure is a kind of reason for which a connection was refused before its encryption was set
// up.
type Failure string

// The failures.
const (
	FailedSecret Failure = "other_secret"  // the two ends have no line of a secret in common
	FailedPlain  Failure = "not_encrypted" // the other end does not use encryption
	FailedBusy   Failure = "too_many"      // too many strangers connect at once
	FailedOther  Failure = "other"
)

// Failures lists them.
func Failures() []Failure { return []Failure{FailedSecret, FailedPlain, FailedBusy, FailedOther} }

// Mismatch is the error of two processes that do not have the same secret.
type Mismatch string

// Error implements error.
func (m Mismatch) Error() string { return string(m) }

// What can be wrong: at a server, and at the process that connects to one.
const (
	errNoSecret    Mismatch = "the other process uses encryption, and this one does not: give it the same -secret-file"
	errOtherSecret Mismatch = "the other process has another secret: copy the secret file from one machine to all others"

	errNotOurs     Mismatch = "it has another secret than this process, or is another program: copy the secret file from one machine to all others"
	errNotVerified Mismatch = "its certificate cannot be verified: name the file with what client -ca prints, and an address that the certificate has (docs/operations.md, Encryption)"
	errPeerPlain   Mismatch = "it does not use encryption, and this process does: give it the same -secret-file"
)

var (
	errNeedsTLS    = errors.New("it did not use encryption")
	errNoLine      = errors.New("no line of the secret is accepted")
	errTooMany     = errors.New("too many connections are being set up")
	errLineDeleted = errors.New("its line of the secret has just been deleted")
	errNotAccepted = errors.New("it has not accepted this process")
)

// logEvery is the least time between two logged failures of a kind: strangers can cause any
// number.
const logEvery = time.Minute

// failures counts failures, and logs each kind at most once a minute.
type failures struct {
	log zerolog.Logger

	mu sync.Mutex // guards by
	by map[Failure]*failureCount
}

type failureCount struct {
	all, logged uint64
	last        time.Time // when one was logged
}

func (f *failures) note(kind Failure, from net.Addr, why error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.by == nil {
		f.by = map[Failure]*failureCount{}
	}
	c := f.by[kind]
	if c == nil {
		c = new(failureCount)
		f.by[kind] = c
	}
	c.all++
	if !c.last.IsZero() && time.Since(c.last) < logEvery {
		return
	}
	level := zerolog.WarnLevel
	if errors.Is(why, io.EOF) || errors.Is(why, syscall.ECONNRESET) || errors.Is(why, syscall.EPIPE) {
		level = zerolog.InfoLevel // as when another process stops during a handshake
	}
	f.log.WithLevel(level).Stringer("from", from).Err(why).Uint64("times", c.all-c.logged).Msg("connection refused before its encryption was set up")
	c.logged, c.last = c.all, time.Now()
}
