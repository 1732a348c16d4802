package etcdapi

import (
	"context"
	"errors"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"understudy.example/pkg/problem"
)

// etcdErrors maps error codes to their etcd equivalents. Clients match these errors by exact text.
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
	problem.Expiring:        rpctypes.ErrGRPCRequestTooManyRequests,
	problem.Overloaded:      rpctypes.ErrGRPCRequestTooManyRequests,
	problem.OutcomeUnknown:  rpctypes.ErrGRPCTimeoutDueToLeaderFail,
	problem.Compacted:       rpctypes.ErrGRPCCompacted,
	problem.FutureRevision:  rpctypes.ErrGRPCFutureRev,
	problem.LeaseNotFound:   rpctypes.ErrGRPCLeaseNotFound,
	problem.LeaseExists:     rpctypes.ErrGRPCLeaseExist,
	problem.Unauthenticated: rpctypes.ErrGRPCInvalidAuthToken,
	problem.Forbidden:       rpctypes.ErrGRPCPermissionDenied,
}

// ErrLoginRejected is wrapped by the errors of a local proxy's service while the cluster rejects the proxy's login.
// Clients must not be told "no leader", because those that require a leader then cancel their watches permanently.
var ErrLoginRejected = status.Error(codes.Unavailable, "the cluster rejects the proxy's login file: replace that file")

// toEtcdError converts err to the equivalent etcd error or, if there is none, to a gRPC status with err's text. nil and
// gRPC status errors are returned unchanged.
func toEtcdError(err error) error {
	if err == nil {
		return nil
	}
	if errors.Is(err, ErrLoginRejected) {
		return ErrLoginRejected
	}

	code := problem.CodeOf(err)
	if e := etcdErrors[code]; e != nil {
		return e
	}
	if _, ok := status.FromError(err); ok {
		return err
	}
	switch {
	case code == problem.BadRequest, code == problem.UnsupportedVersion:
		return status.Error(codes.InvalidArgument, errorText(err))
	case code == problem.WrongType:
		return status.Error(codes.FailedPrecondition, errorText(err))
	case code == problem.NotUpdatable:
		return status.Error(codes.PermissionDenied, errorText(err))
	case errors.Is(err, context.Canceled):
		return rpctypes.ErrGRPCCanceled
	case errors.Is(err, context.DeadlineExceeded):
		return rpctypes.ErrGRPCDeadlineExceeded
	}
	return status.Error(codes.Unknown, errorText(err))
}

// errBusy rejects a call that the client should retry. etcd clients retry logins and resume watches on Unavailable, but
// give up on etcd's "too many requests".
var errBusy = status.Error(codes.Unavailable, "too many requests in flight from this client: retry later")

// errLeaseTooSlow fails a grant or renewal that took so long that no TTL is left to report.
var errLeaseTooSlow = status.Error(codes.Unavailable, "responses are too slow for the lease: use a longer TTL")

// streamError adapts err for rejecting or terminating a watch or keepalive stream.
func streamError(err error) error {
	if errors.Is(err, rpctypes.ErrGRPCRequestTooManyRequests) {
		return errBusy
	}
	return err
}

// maxErrorBytes limits an error message, in bytes. gRPC sends it in a header, where escaping can triple its length, and
// many clients accept only 8 KiB of headers.
const maxErrorBytes = 2 << 10

func errorText(err error) string { return problem.Truncate(err.Error(), maxErrorBytes) }

// invalidArgument returns an InvalidArgument error, for cases that package rpctypes does not cover.
func invalidArgument(format string, args ...any) error {
	return status.Errorf(codes.InvalidArgument, format, args...)
}

// explainUnimplemented replaces an Unimplemented error with one that suggests an alternative. Other errors are returned
// unchanged.
func explainUnimplemented(call string, err error) error {
	if status.Code(err) != codes.Unimplemented {
		return err
	}
	return status.Errorf(codes.Unimplemented,
		"Understudy does not implement etcd method %s: see understudy --help for cluster and user management",
		problem.Truncate(call, maxErrorBytes))
}
