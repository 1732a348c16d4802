// Package problem defines Understudy's errors. An [Error] carries a machine-readable [Code] and a human-readable
// message. The Go client and the HTTP API use the same codes.
//
// Use [CodeOf] to distinguish errors:
//
//	switch problem.CodeOf(err) {
//	case problem.PreconditionFailed:
//	\t// Another client changed the key. Read it again.
//	case problem.OutcomeUnknown:
//	\t// The write may have been applied. Retry only with the error's Key.
//	}
//
// [Code.Meaning] reports whether a request is safe to retry. Always compare codes, because messages may change.
//
// [Errorf], [RetryLater], [Truncate], [MaxDetail] and the exit codes are for Understudy's internal use.
//
// The package may import only the standard library.
package problem

import (
	"errors"
	"fmt"
	"maps"
	"strings"
	"time"
)

// Code identifies a class of errors. A newer server may return codes that this package does not define.
type Code string

// Codes for invalid or unauthorized requests. Retrying the same request will not succeed.
const (
	BadRequest      Code = "bad_request"     // the request is invalid
	TooLarge        Code = "too_large"       // a key, value, request or response exceeds a limit
	NotFound        Code = "not_found"       // the key, node, user or path does not exist
	NoSuchMap       Code = "no_such_map"     // the map does not exist or was deleted
	NotUpdatable    Code = "not_updatable"   // the map's profile makes the key read-only
	IDReused        Code = "id_reused"       // the idempotency key was used for a different request
	Unauthenticated Code = "unauthenticated" // the credentials are missing or invalid
	Forbidden       Code = "forbidden"       // the user lacks permission, or the action is never allowed
)

// Codes for requests that conflict with the map's current state.
const (
	PreconditionFailed Code = "precondition_failed" // a write's condition failed
	Compacted          Code = "compacted"           // the revision has been compacted; see [Error.Seq]
	FutureRevision     Code = "future_revision"     // the map has not reached the revision
	KeyNotFound        Code = "key_not_found"       // a put set KeepValue or KeepLease for a missing key
	LeaseNotFound      Code = "lease_not_found"     // the lease expired, was revoked or was never granted
	LeaseExists        Code = "lease_exists"        // a lease with this ID already exists
	OutOfMemory        Code = "out_of_memory"       // the map has reached its size or lease limit
	WrongType          Code = "wrong_type"          // the value is a Redis collection or large string
	SessionExpired     Code = "session_expired"     // the map can no longer deduplicate this write
)

// Codes for temporary unavailability. The request was not executed and is safe to retry.
const (
	NotPrimary     Code = "not_primary"      // the node is not the primary
	Fenced         Code = "fenced"           // the node has been superseded as primary
	NoPrimary      Code = "no_primary"       // no primary could be reached in time
	NoLeader       Code = "no_leader"        // the monitors have no leader
	TooFewReplicas Code = "too_few_replicas" // too few replicas are in sync
	DiskFull       Code = "disk_full"        // the primary's disk is full
	Overloaded     Code = "overloaded"       // too many requests are queued, or a response took too long
	Expiring       Code = "expiring"         // the request covers many expired keys, and their deletion is making progress
	RequestExpired Code = "request_expired"  // an admin request arrived after its sender timed out
)

// OutcomeUnknown indicates that a write may or may not have been applied. See [Error.Key] for how to retry it safely.
const OutcomeUnknown Code = "outcome_unknown"

// Codes for admin requests and for messages between cluster processes.
const (
	WouldLoseData      Code = "would_lose_data"     // the request could lose acknowledged writes
	StaleVersion       Code = "stale_version"       // the request conflicts with the current state
	WrongCluster       Code = "wrong_cluster"       // the sender or its data belongs to another cluster
	DuplicateNode      Code = "duplicate_node"      // another node has this name or data directory
	StaleRegistry      Code = "stale_registry"      // the monitors' registry is older than the nodes' data
	UnsupportedVersion Code = "unsupported_version" // the receiver does not support the message version
)

// Exit codes of the command-line client.
const (
	ExitOK          = 0 // success
	ExitFailed      = 1 // any failure not listed here
	ExitUsage       = 2 // invalid command line
	ExitUnavailable = 3 // the cluster is unavailable
	ExitRejected    = 4 // the cluster rejected the request
)

// Meaning describes a code.
type Meaning struct {
	Retryable bool   // the request was not executed and may succeed later
	Exit      int    // exit code of the command-line client
	Title     string // short human-readable summary
}

var meanings = map[Code]Meaning{
	BadRequest:         {false, ExitFailed, "invalid request"},
	NotFound:           {false, ExitFailed, "not found"},
	NoSuchMap:          {false, ExitRejected, "map not found"},
	NotUpdatable:       {false, ExitRejected, "key is read-only in the map's profile"},
	TooLarge:           {false, ExitFailed, "request too large"},
	PreconditionFailed: {false, ExitRejected, "precondition failed"},
	IDReused:           {false, ExitRejected, "request ID reused for a different request"},
	SessionExpired:     {false, ExitRejected, "session expired"},
	NotPrimary:         {true, ExitUnavailable, "node is not the primary"},
	Fenced:             {true, ExitUnavailable, "node is fenced: it is no longer the primary"},
	NoPrimary:          {true, ExitUnavailable, "no primary available"},
	NoLeader:           {true, ExitUnavailable, "monitors have no leader"},
	TooFewReplicas:     {true, ExitUnavailable, "not enough in-sync replicas"},
	DiskFull:           {true, ExitUnavailable, "disk full"},
	OutOfMemory:        {false, ExitRejected, "map size limit reached"},
	Overloaded:         {true, ExitUnavailable, "server overloaded"},
	Expiring:           {true, ExitUnavailable, "expired keys are still being deleted"},
	OutcomeUnknown:     {false, ExitUnavailable, "the write may or may not have been applied"},
	RequestExpired:     {true, ExitUnavailable, "admin request received after its deadline"},
	Compacted:          {false, ExitRejected, "revision has been compacted"},
	FutureRevision:     {false, ExitFailed, "revision is in the future"},
	KeyNotFound:        {false, ExitRejected, "cannot keep the value or lease of a missing key"},
	LeaseNotFound:      {false, ExitRejected, "lease not found"},
	LeaseExists:        {false, ExitRejected, "lease already exists"},
	WrongType:          {false, ExitRejected, "value is a Redis collection or large string"},
	WouldLoseData:      {false, ExitRejected, "acknowledged writes could be lost"},
	StaleVersion:       {false, ExitRejected, "state changed since it was read"},
	WrongCluster:       {false, ExitRejected, "cluster ID mismatch"},
	DuplicateNode:      {false, ExitRejected, "duplicate node name or data directory"},
	StaleRegistry:      {false, ExitRejected, "registry is older than the nodes' data"},
	Unauthenticated:    {false, ExitRejected, "authentication failed"},
	Forbidden:          {false, ExitRejected, "permission denied"},
	UnsupportedVersion: {false, ExitFailed, "unsupported message version"},
}

// Codes returns the descriptions of all known codes. The caller may modify the result.
func Codes() map[Code]Meaning { return maps.Clone(meanings) }

// Meaning returns the description of c. Unknown codes are not retryable, because the request may have been executed.
func (c Code) Meaning() Meaning {
	if m, ok := meanings[c]; ok {
		return m
	}
	return Meaning{false, ExitFailed, "unknown error"}
}

// Error is an error with a machine-readable code and a human-readable message.
type Error struct {
	Code       Code
	Detail     string        // describes the problem and often the remedy
	RetryAfter time.Duration // suggested delay before retrying; 0 if unspecified
	// Key is set for [OutcomeUnknown] if the write had an ID. Retrying with Key as the idempotency key applies the
	// write only if it has not already been applied.
	Key string
	// Seq depends on Code. For [Compacted], it is the oldest readable revision. For [SessionExpired], it is the map's
	// latest journal position, at which the Go client starts a new session.
	Seq uint64
}

// Errorf returns an [Error] whose Detail is formatted as by [fmt.Sprintf].
func Errorf(code Code, format string, args ...any) *Error {
	return &Error{Code: code, Detail: fmt.Sprintf(format, args...)}
}

// RetryLater is like [Errorf] but also tells the client to retry after one second.
func RetryLater(code Code, format string, args ...any) *Error {
	e := Errorf(code, format, args...)
	e.RetryAfter = time.Second
	return e
}

// Error returns Detail, without the code.
func (e *Error) Error() string { return e.Detail }

// Text returns err's message, or "" if err is nil. It is used to populate status fields.
func Text(err error) string {
	if err == nil {
		return ""
	}
	return err.Error()
}

// MaxDetail is the maximum size in bytes of a Detail sent to another process. Receivers limit the size of errors and
// would lose the code of an oversized error.
const MaxDetail = 8 << 10

// Truncate shortens text, such as long client input, for use in an error message. It returns at most limit bytes,
// followed by "…" if text was truncated.
func Truncate(text string, limit int) string {
	if len(text) <= limit {
		return text
	}
	return strings.ToValidUTF8(text[:limit], "") + "…"
}

// CodeOf returns the code of the first [Error] in err's chain, or "" if there is none or err is nil.
func CodeOf(err error) Code {
	if e, ok := errors.AsType[*Error](err); ok {
		return e.Code
	}
	return ""
}
