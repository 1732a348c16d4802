package etcdapi

import (
	"context"
	"errors"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"understudy.example/pkg/problem"
)

// etcdErrors has etcd's error for each code that has one. Clients recognize these errors by their exact text.
var etcdErrors = map[problem.Code]error{
	problem.KeyNotFound:     rpctypes.ErrGRPCKeyNotFound,
	problem.TooLarge:        rpctypes.ErrGRPCRequestTooLarge,
	problem.NotPrimary:      rpctypes.ErrGRPCNoLeader,
	problem.Fenced:          rpctypes.ErrGRPCNoLeader,
	problem.NoPrimary:       rpctypes.ErrGRPCNoLeader,
	problem.NoLeader:        rpctypes.ErrGRPCNoLeader,
	problem.TooFewReplicas:  rpctypes.ErrGRPCUnhealthy,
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

// toEtcdError returns the error that etcd gives in the same case. If etcd has none, it returns a gRPC status with
// the text of err. It returns nil and errors that are a gRPC status already as they are.
func toEtcdError(err error) error {
	if err == nil {
		return nil
	}
	code := problem.CodeOf(err)
	if e := etcdErrors[code]; e != nil {
		return e
	}
	if _, ok := status.FromError(err); ok {
		return err
	}
	switch {
	case code == problem.BadRequest:
		return status.Error(codes.InvalidArgument, errorText(err))
	case code == problem.NotUpdatable:
		return status.Error(codes.PermissionDenied, errorText(err))
	case errors.Is(err, context.Canceled):
		return rpctypes.ErrGRPCCanceled
	case errors.Is(err, context.DeadlineExceeded):
		return rpctypes.ErrGRPCDeadlineExceeded
	}
	return status.Error(codes.Unknown, errorText(err))
}

// errBusy refuses a call that its client should repeat. etcd's clients repeat a login and resume their watches after
// the code Unavailable. After etcd's error "too many requests" they give up.
var errBusy = status.Error(codes.Unavailable, "too many requests in flight from this client: retry later")

// streamError returns the error with which a stream of watches or renewals is refused or ended, given that of any call.
func streamError(err error) error {
	if errors.Is(err, rpctypes.ErrGRPCRequestTooManyRequests) {
		return errBusy
	}
	return err
}

// maxErrorText bounds the text of an error, in bytes. gRPC sends the text in a header field, where escaping can
// triple its length. Many clients accept only 8 KiB of header fields.
const maxErrorText = 2 << 10

func errorText(err error) string { return problem.Head(err.Error(), maxErrorText) }

// invalidArgument returns an error with the code InvalidArgument, for a case that package rpctypes does not have.
func invalidArgument(format string, args ...any) error {
	return status.Errorf(codes.InvalidArgument, format, args...)
}

// explainUnimplemented replaces the error Unimplemented by one that says what to use instead of the call. It
// returns all other errors as they are.
func explainUnimplemented(call string, err error) error {
	if status.Code(err) != codes.Unimplemented {
		return err
	}
	return status.Errorf(codes.Unimplemented,
		"Understudy does not implement etcd method %s: see understudy --help for cluster and user management",
		problem.Head(call, maxErrorText))
}
