// Package addrlist chooses a usable address from a list ([First]), explains why addresses are unusable, and decides whether
// retrying can help. The CLI and the Go library share it, so that both name the same cause.
//
// The package may import other transport packages, pkg/kv, pkg/sys, pkg/protocol and pkg/problem.
package addrlist

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/url"
	"os"
	"regexp"
	"slices"
	"syscall"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/transport/httpx"
	"understudy.example/pkg/transport/secure"
)

// Probe tries one address, and must bound its own duration. attempt counts from 0. It returns an error to move on to the
// next address, and nil for a definitive response, which may be a rejection.
type Probe func(attempt int, address string) error

// First probes addresses in order, never two at once, until one gives a definitive response. It returns nil in that
// case, and otherwise the failures. addresses must not be empty, because no failures would look like success.
//
// If retry is nil, each address is probed once. Otherwise First calls retry after each failure, and continues in
// round-robin order for as long as it returns true. Cancelling ctx does not stop First: probe and retry must observe it.
func First(ctx context.Context, addresses []string, probe Probe, retry func(Failures) bool) Failures {
	var failures Failures
	for attempt := 0; attempt < len(addresses) || retry != nil; attempt++ {
		address := addresses[attempt%len(addresses)]
		err := probe(attempt, address)
		if err == nil {
			return nil
		}

		// A retry cut short by the overall timeout is less informative than the previous failure.
		if isRetry := retry != nil && attempt > 0; !isRetry || ctx.Err() == nil {
			failures.Add(address, err)
		}
		if retry != nil && !retry(failures) {
			break
		}
	}
	return failures
}

// Error is a failure to use one address.
type Error struct {
	Address string
	Err     error
}

// Unwrap returns the underlying error.
func (e *Error) Unwrap() error { return e.Err }

// Error names the cause in one short sentence.
func (e *Error) Error() string {
	switch {
	case errors.Is(e.Err, syscall.ECONNREFUSED):
		return "nothing listens at " + e.Address
	case e.isForeign():
		return "the program at " + e.Address + " is not Understudy: check the address, and " + httpx.ProxyAdvice
	case errors.Is(e.Err, context.DeadlineExceeded), errors.Is(e.Err, os.ErrDeadlineExceeded),
		errors.Is(e.Err, httpx.ErrIdleTimeout):
		return e.Address + " does not respond"
	}

	// These wrappers only repeat the address.
	cause := e.Err
	if wrapper, ok := errors.AsType[*url.Error](cause); ok {
		cause = wrapper.Err
	}
	if wrapper, ok := errors.AsType[*net.OpError](cause); ok {
		cause = wrapper.Err
	}
	if rejection, ok := errors.AsType[*problem.Error](cause); ok {
		cause = rejection
	}
	return fmt.Sprintf("%s: %v", e.Address, cause)
}

// otherProtocol matches the standard library's untyped errors for a server that lacks HTTP or TLS 1.3.
var otherProtocol = regexp.MustCompile(`malformed HTTP|tls: protocol version not supported`)

func (e *Error) isForeign() bool {
	return httpx.IsForeign(e.Err) || (problem.CodeOf(e.Err) == "" && otherProtocol.MatchString(e.Err.Error()))
}

// IsPermanent reports whether the address rejects the client's credentials or is not Understudy. Any other failure may
// be a restart or a failover.
func (e *Error) IsPermanent() bool {
	_, isMismatch := errors.AsType[secure.MismatchError](e.Err)
	return isMismatch || e.isForeign() || problem.CodeOf(e.Err) == problem.Unauthenticated
}

// Failures holds the latest failure at each address, oldest first. The zero value is empty.
type Failures []*Error

// Add records a failure, which replaces any earlier one at that address.
func (f *Failures) Add(address string, err error) {
	*f = slices.DeleteFunc(*f, func(e *Error) bool { return e.Address == address })
	*f = append(*f, &Error{address, err})
}

// ArePermanent reports whether every one of addresses has failed permanently, so that retrying is pointless.
func (f Failures) ArePermanent(addresses []string) bool {
	for _, address := range addresses {
		if !slices.ContainsFunc(f, func(e *Error) bool { return e.Address == address && e.IsPermanent() }) {
			return false
		}
	}
	return len(f) > 0
}

// Last returns the latest failure, or nil if there is none.
func (f Failures) Last() *Error {
	if len(f) == 0 {
		return nil
	}
	return f[len(f)-1]
}

// Cause returns the most informative failure: a rejection by Understudy, then any permanent failure, and otherwise the
// latest one. It returns nil if there is none.
func (f Failures) Cause() *Error {
	var best *Error
	for _, e := range f {
		if best == nil || e.rank() >= best.rank() {
			best = e
		}
	}
	return best
}

func (e *Error) rank() int {
	switch {
	case problem.CodeOf(e.Err) != "" && !e.isForeign():
		return 2
	case e.IsPermanent():
		return 1
	}
	return 0
}
