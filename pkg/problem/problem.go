// Package problem defines the errors of Understudy. An [Error] has a [Code] for programs and a sentence for people.
// The codes are the same in the Go library and in HTTP answers.
//
// An application calls [CodeOf] to tell errors apart:
//
//	switch problem.CodeOf(err) {
//	case problem.PreconditionFailed:
//		// Another client has changed the key. Read it again.
//	case problem.OutcomeUnknown:
//		// The write may have been applied. Repeat it only with the Key of the error.
//	}
//
// [Code.Meaning] says whether a request can simply be sent again. Compare codes and never sentences, which may
// change.
//
// [Errorf], [RetryLater], [Head], [MaxDetail] and the exit codes are for Understudy's own programs.
package problem

import (
	"errors"
	"fmt"
	"maps"
	"strings"
	"time"
)

// Code says which kind of error has occurred. A newer server may return codes that this package does not list.
type Code string

// The codes for requests that are wrong or not allowed. Sending the same request again does not help.
const (
	BadRequest      Code = "bad_request"     // the request is not valid
	TooLarge        Code = "too_large"       // a key, a value, the request or its answer is over a limit
	NotFound        Code = "not_found"       // there is no such key, node, user or path
	NoSuchMap       Code = "no_such_map"     // the map does not exist, or was dropped
	NotUpdatable    Code = "not_updatable"   // the map's profile makes the key read-only
	IDReused        Code = "id_reused"       // the idempotency key was used for another request
	Unauthenticated Code = "unauthenticated" // the credentials are missing or wrong
	Forbidden       Code = "forbidden"       // the user lacks a right, or the action is never allowed
)

// The codes for requests that do not fit the present state of the map.
const (
	PreconditionFailed Code = "precondition_failed" // the condition of a write does not hold
	Compacted          Code = "compacted"           // the revision is no longer kept; see [Error.Seq]
	FutureRevision     Code = "future_revision"     // the map has not reached the revision
	KeyNotFound        Code = "key_not_found"       // a put should keep the value or lease of a missing key
	LeaseNotFound      Code = "lease_not_found"     // the lease has ended, or was never granted
	LeaseExists        Code = "lease_exists"        // a lease with this id exists already
	OutOfMemory        Code = "out_of_memory"       // the map has reached its limit of bytes or of leases
	SessionExpired     Code = "session_expired"     // the map no longer knows whether it has applied this write
)

// The codes for a cluster that cannot answer now. The request was not carried out, and may be sent again.
const (
	NotPrimary     Code = "not_primary"    // the node is not the primary
	Fenced         Code = "fenced"         // the node has been replaced as the primary
	NoPrimary      Code = "no_primary"     // no primary could be reached in time
	NoLeader       Code = "no_leader"      // the monitors have no leader
	TooFewReplicas Code = "too_few_copies" // too few replicas are in sync
	DiskFull       Code = "disk_full"      // the primary's disk is full
	Overloaded     Code = "overloaded"     // too many requests are waiting, or an answer took too long
	TooLate        Code = "too_late"       // an operator's order arrived after its sender had given up
)

// OutcomeUnknown means that a write may or may not have been applied. See [Error.Key] for how to repeat it safely.
const OutcomeUnknown Code = "outcome_unknown"

// The codes for operators' orders and for messages between the processes of a cluster.
const (
	WouldLoseData      Code = "would_lose_data"     // the order could lose acknowledged writes
	StaleVersion       Code = "stale_version"       // the order does not fit the present state
	WrongCluster       Code = "wrong_cluster"       // the sender or its data belongs to another cluster
	DuplicateNode      Code = "duplicate_node"      // another node has this name or data directory
	RegistryBehind     Code = "registry_behind"     // the monitors' registry is older than the nodes' data
	UnsupportedVersion Code = "unsupported_version" // the message has a version that the receiver does not know
)

// The exit codes of the command-line client.
const (
	ExitDone        = 0 // the command has succeeded
	ExitFailed      = 1 // the command has failed for a reason not listed here
	ExitUsage       = 2 // the command line is not valid
	ExitUnavailable = 3 // the cluster could not answer
	ExitRejected    = 4 // the cluster has refused the request
)

// Meaning describes a code.
type Meaning struct {
	Retryable bool   // the request was not carried out, and may succeed later
	Exit      int    // the exit code of the command-line client
	Title     string // a short description for people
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
	OutcomeUnknown:     {false, ExitUnavailable, "the write may or may not have been applied"},
	TooLate:            {true, ExitUnavailable, "admin request received after its deadline"},
	Compacted:          {false, ExitRejected, "revision has been compacted"},
	FutureRevision:     {false, ExitFailed, "revision is in the future"},
	KeyNotFound:        {false, ExitRejected, "cannot keep the value or lease of a missing key"},
	LeaseNotFound:      {false, ExitRejected, "lease not found"},
	LeaseExists:        {false, ExitRejected, "lease already exists"},
	WouldLoseData:      {false, ExitRejected, "acknowledged writes could be lost"},
	StaleVersion:       {false, ExitRejected, "state changed since it was read"},
	WrongCluster:       {false, ExitRejected, "cluster ID mismatch"},
	DuplicateNode:      {false, ExitRejected, "duplicate node name or data directory"},
	RegistryBehind:     {false, ExitRejected, "registry is older than the nodes' data"},
	Unauthenticated:    {false, ExitRejected, "authentication failed"},
	Forbidden:          {false, ExitRejected, "permission denied"},
	UnsupportedVersion: {false, ExitFailed, "unsupported message version"},
}

// Codes returns the description of every known code. The caller may change the result.
func Codes() map[Code]Meaning { return maps.Clone(meanings) }

// Meaning returns the description of a code. An unknown code is not retryable, because the request may have been
// carried out.
func (c Code) Meaning() Meaning {
	if m, ok := meanings[c]; ok {
		return m
	}
	return Meaning{false, ExitFailed, "unknown error"}
}

// Error is an error with a code for programs and a sentence for people.
type Error struct {
	Code       Code
	Detail     string        // says what was wrong, and often what would be right
	RetryAfter time.Duration // how long to wait before repeating the request; 0 if the server gave no advice
	// Key is set with [OutcomeUnknown], if the write had an id. Repeating the write with Key as its idempotency key
	// applies it only if it was not applied before.
	Key string
	// Seq depends on the code. With [Compacted] it is the first revision that can be read. With [SessionExpired] it
	// is the map's newest position, at which the library begins a new session.
	Seq uint64
}

// Errorf returns an [Error] whose Detail is formatted as by [fmt.Sprintf].
func Errorf(code Code, format string, args ...any) *Error {
	return &Error{Code: code, Detail: fmt.Sprintf(format, args...)}
}

// RetryLater is like [Errorf], and asks the client to repeat its request after a second.
func RetryLater(code Code, format string, args ...any) *Error {
	e := Errorf(code, format, args...)
	e.RetryAfter = time.Second
	return e
}

// Error returns Detail, without the code.
func (e *Error) Error() string { return e.Detail }

// Text returns the message of err, or "" if err is nil. It fills the text fields of a status.
func Text(err error) string {
	if err == nil {
		return ""
	}
	return err.Error()
}

// MaxDetail bounds the Detail of an error that is sent to another process, in bytes. Receivers limit the size of an
// error, and would lose the code of a larger one.
const MaxDetail = 8 << 10

// Head shortens a text for an error message, such as a long input of a client. It returns at most limit bytes of it,
// followed by "…" if there were more.
func Head(text string, limit int) string {
	if len(text) <= limit {
		return text
	}
	return strings.ToValidUTF8(text[:limit], "") + "…"
}

// CodeOf returns the code of the first [Error] that err is or wraps. It returns "" if there is none, also for nil.
func CodeOf(err error) Code {
	if e, ok := errors.AsType[*Error](err); ok {
		return e.Code
	}
	return ""
}
