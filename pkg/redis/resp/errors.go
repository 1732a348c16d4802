package resp

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"understudy.example/pkg/problem"
)

// Errors that are worded as in Redis, because clients match them.
const (
	ReplySyntaxError = ErrorReply("ERR syntax error")
	ReplyNotInteger  = ErrorReply("ERR value is not an integer or out of range")
	ReplyWrongType   = ErrorReply("WRONGTYPE Operation against a key holding the wrong kind of value")
)

// WrongArity returns the error for a command with the wrong number of arguments.
func WrongArity(name string) ErrorReply {
	return Errorf("wrong number of arguments for '%s' command", name)
}

// Failure is an error that a healthy Redis would not have returned: an outage, one of our limits, or a missing feature. It
// is both an error and a reply.
//
// Unlike an [ErrorReply], it never has the code ERR, for which phpredis returns false, as it does for a missing key. It
// also undoes its whole program, and a script cannot catch it, because no application was written to expect it.
type Failure struct {
	Code      FailureCode
	message   string
	Cause     problem.Code // if the cluster or its client reported the error
	isRoutine bool         // see [Failure.Routine]

	NeedsMemory bool // it reports a limit that grows with the proxy's --memory
}

// FailureCode is the first word of a failure's reply. None may make clients resend a command, as TRYAGAIN, LOADING,
// READONLY and CLUSTERDOWN do, because the first attempt may have been applied.
type FailureCode string

// The codes of failures. docs/troubleshooting.md lists their causes.
const (
	CodeUnavailable  FailureCode = "UNAVAILABLE"
	CodeUnsupported  FailureCode = "UNSUPPORTED"
	CodeLimit        FailureCode = "LIMIT"
	CodeNoPermission FailureCode = "NOPERM"
	CodeOutOfMemory  FailureCode = "OOM"
)

// Failuref returns a failure with a formatted message.
func Failuref(code FailureCode, format string, args ...any) Failure {
	return Failure{Code: code, message: fmt.Sprintf(format, args...)}
}

// MemoryLimitf is like [Failuref] for a limit that grows with the proxy's --memory. The message must name that flag.
func MemoryLimitf(format string, args ...any) Failure {
	f := Failuref(CodeLimit, format, args...)
	f.NeedsMemory = true
	return f
}

// Routine returns f marked as a part of normal operation, because the client has left, was probing for a feature, or can
// recover without help. Any other failure counts toward an alert.
func (f Failure) Routine() Failure {
	f.isRoutine = true
	return f
}

// Error implements error.
func (f Failure) Error() string { return string(f.Code) + " " + f.message }

// rejectionCodes has the codes for the transactions that the cluster rejects because of their contents.
var rejectionCodes = map[problem.Code]FailureCode{
	problem.BadRequest:   CodeLimit,
	problem.TooLarge:     CodeLimit,
	problem.Forbidden:    CodeNoPermission,
	problem.NotUpdatable: CodeNoPermission,
	problem.OutOfMemory:  CodeOutOfMemory,
}

// ReplyForError returns the reply to a command that failed with err.
func ReplyForError(err error) Failure {
	if f, ok := errors.AsType[Failure](err); ok {
		return f
	}

	cause := problem.CodeOf(err)
	f := Failure{Code: cmp.Or(rejectionCodes[cause], CodeUnavailable), message: err.Error(), Cause: cause}
	if cause == problem.OutcomeUnknown { // The original advises an idempotency key, which a Redis client cannot send.
		f.message = "the cluster did not confirm the command, which may or may not have been applied"
	}
	f.isRoutine = errors.Is(err, context.Canceled) // The client has left, or the proxy is shutting down.
	return f
}

// IsRejection reports whether a transaction was not applied because of its contents, so that parts of it may succeed.
func IsRejection(err error) bool { return rejectionCodes[problem.CodeOf(err)] != "" }

// IsOutage reports whether a request was not applied for a reason that passes, so that it should be retried.
func IsOutage(err error) bool { return slices.Contains(outageCodes, problem.CodeOf(err)) }

var outageCodes = []problem.Code{problem.NoPrimary, problem.Overloaded, problem.Expiring, problem.TooFewReplicas}

// IsServiceFailure reports whether r counts as a failed request, which only an operator can remedy. Errors that Redis would
// return too are the application's concern.
func IsServiceFailure(r Reply) bool {
	f, ok := r.(Failure)
	return ok && !f.isRoutine
}

// Code returns the first word of e if that is one of Redis's codes, and otherwise "other". A script can begin its errors
// with any data, which must not become a label.
func (e ErrorReply) Code() string {
	switch code, _, _ := strings.Cut(string(e), " "); code {
	case "BUSYGROUP", "BUSYKEY", "ERR", "EXECABORT", "INVALIDOBJ", "NOAUTH", "NOGROUP", "NOPROTO", "NOSCRIPT",
		"WRONGPASS", "WRONGTYPE":
		return strings.Clone(code)
	}
	return "other"
}
