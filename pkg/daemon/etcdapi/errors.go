package etcdapi

import (
	"context"
	"errors"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"understudy.example/pkg/problem"
)

// known are the errors that clients of etcd recognize by their text.
var known = map[problem.Code]error{
	problem.KeyNotFound:     rpctypes.ErrGRPCKeyNotFound,
	problem.TooLarge:        rpctypes.ErrGRPCRequestTooLarge,
	problem.NotPrimary:      rpctypes.ErrGRPCNoLeader,
	problem.Fenced:          rpctypes.ErrGRPCNoLeader,
	problem.NoPrimary:       rpctypes.ErrGRPCNoLeader,
	problem.NoLeader:        rpctypes.ErrGRPCNoLeader,
	problem.TooFewCopies:    rpctypes.ErrGRPCUnhealthy,
	problem.DiskFull:        rpctypes.ErrGRPCNoSpace,
	problem.OutOfMemory:     rpctypes.ErrGRPCNoSpace,
	problem.Overloaded:      rpctypes.ErrGRPCRequestTooManyRequests,
	problem.OutcomeUnknown:  rpctypes.ErrGRPCTimeoutDueToLeaderFail,
	problem.Compacted:       rpctypes.ErrGRPCCompacted,
	problem.FutureRevision:  rpctypes.ErrGRPCFutureRev,
	problem.LeaseNotFound:   rpctypes.ErrGRPCLeaseNotFound,
	problem.LeaseExists:     rpctypes.ErrGRPCLeaseExist,
	problem.Unauthenticated: rpctypes.ErrGRPCInvalidAuthToken,
	problem.Forbidden:       rpctypes.ErrGRPCPermissionDenied,
}

// errorOf returns the error that etcd gives in the same case, or one with the sentence of err.
func errorOf(err error) error {
	code := problem.CodeOf(err)
	if e := known[code]; e != nil {
		return e
	}
	if _, ok := status.FromError(err); ok {
		return err // nil, too
	}
	switch {
	case code == problem.BadRequest:
		return status.Error(codes.InvalidArgument, sentence(err))
	case code == problem.NotUpdatable:
		return status.Error(codes.PermissionDenied, sentence(err))
	case errors.Is(err, context.Canceled):
		return rpctypes.ErrGRPCCanceled
	case errors.Is(err, context.DeadlineExceeded):
		return rpctypes.ErrGRPCDeadlineExceeded
	}
	return status.Error(codes.Unknown, sentence(err))
}

// maxSentence bounds the text of an error, in bytes. gRPC sends it among the header fields, where it can be
// three times as long, and many clients take 8 KiB of them.
const maxSentence = 2 << 10

func sentence(err error) string { return problem.Head(err.Error(), maxSentence) }

// invalid refuses a request that etcd would accept, or that it has no text for.
func invalid(format string, args ...any) error {
	return status.Errorf(codes.InvalidArgument, format, args...)
}

// missing adds what to do instead to the error of a call that is not there.
func missing(call string, err error) error {
	if status.Code(err) != codes.Unimplemented {
		return err
	}
	return status.Errorf(codes.Unimplemented, "Understudy does not have etcd's call %s: its command client manages the cluster and its users", call)
}
