package redis

import (
	"cmp"
	"errors"
	"fmt"
	"strings"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/sys/logs"
)

// failure is an error that a healthy Redis would not have returned: an outage, one of our limits, or a missing feature. It
// is both an error and a reply.
//
// Unlike an [errorReply], it never has the code ERR, for which phpredis returns false, as it does for a missing key. It
// also undoes its whole program, and a script cannot catch it, because no application was written to expect it.
type failure struct {
	code    failureCode
	message string
	cause   problem.Code // if the cluster or its client reported the error
}

// failureCode is the first word of a failure's reply. None may make clients resend a command, as TRYAGAIN, LOADING,
// READONLY and CLUSTERDOWN do, because the first attempt may have been applied.
type failureCode string

const (
	codeUnavailable  failureCode = "UNAVAILABLE"
	codeUnsupported  failureCode = "UNSUPPORTED"
	codeLimit        failureCode = "LIMIT"
	codeNoPermission failureCode = "NOPERM"
	codeOutOfMemory  failureCode = "OOM"
)

func failuref(code failureCode, format string, args ...any) failure {
	return failure{code: code, message: fmt.Sprintf(format, args...)}
}

// Error implements error.
func (f failure) Error() string { return string(f.code) + " " + f.message }

// rejectionCodes has the codes for the transactions that the cluster rejects because of their contents.
var rejectionCodes = map[problem.Code]failureCode{
	problem.BadRequest:   codeLimit,
	problem.TooLarge:     codeLimit,
	problem.Forbidden:    codeNoPermission,
	problem.NotUpdatable: codeNoPermission,
	problem.OutOfMemory:  codeOutOfMemory,
}

// replyForError returns the reply to a command that failed with err.
func replyForError(err error) failure {
	if f, ok := errors.AsType[failure](err); ok {
		return f
	}

	cause := problem.CodeOf(err)
	f := failure{code: cmp.Or(rejectionCodes[cause], codeUnavailable), message: err.Error(), cause: cause}
	if cause == problem.OutcomeUnknown { // The original advises an idempotency key, which a Redis client cannot send.
		f.message = "the cluster did not confirm the command, which may or may not have been applied"
	}
	return f
}

// isRejection reports whether a transaction was not applied because of its contents, so that parts of it may succeed.
func isRejection(err error) bool { return rejectionCodes[problem.CodeOf(err)] != "" }

// isOutage reports whether a request failed because no primary served it.
func isOutage(err error) bool {
	code := problem.CodeOf(err)
	return code == problem.NoPrimary || code == problem.Overloaded || code == problem.OutcomeUnknown
}

// isServiceFailure reports whether r counts as a failed request, which only an operator can remedy.
func isServiceFailure(r reply) bool {
	f, ok := r.(failure)
	return ok && (f.code == codeUnavailable || f.code == codeOutOfMemory || f.cause == problem.Forbidden)
}

// code returns the first word of e if that is one of Redis's codes, and otherwise ERR. A script can begin its errors with
// any data, which must not become a label.
func (e errorReply) code() string {
	switch code, _, _ := strings.Cut(string(e), " "); code {
	case "EXECABORT", "NOAUTH", "NOPROTO", "NOSCRIPT", "WRONGPASS", "WRONGTYPE":
		return strings.Clone(code)
	}
	return "ERR"
}

// recordRejection counts and logs the reply to the named command if it is an error. It omits the message, which may quote
// keys and values.
func (s *Server) recordRejection(name string, r reply) {
	var code string
	var cause problem.Code
	switch r := r.(type) {
	case failure:
		code, cause = string(r.code), r.cause
	case errorReply:
		code = r.code()
	default:
		return
	}

	s.stats.countError(code)
	s.OnRejection(name, code)
	if code == "NOSCRIPT" { // Clients routinely provoke it.
		return
	}

	event := s.Log.Warn().Func(logs.Sampled("code", code)).Str("command", name).Str("code", code)
	if cause != "" {
		event = event.Str("cause", string(cause))
	}
	event.Msg("Redis command rejected")
}
