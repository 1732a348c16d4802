package etcdapi

import (
	"context"
	"slices"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
)

// wantsLeader returns true for a client that prefers an error to the wait for a primary.
func wantsLeader(ctx context.Context) bool {
	return slices.Contains(metadata.ValueFromIncomingContext(ctx, rpctypes.MetadataRequireLeaderKey), rpctypes.MetadataHasLeader)
}

// outlasts returns true, after a moment, if an error is no reason to end the stream: there is no
// primary, or it does not answer. Most clients would never begin their watches again.
func (s *watches) outlasts(ctx context.Context, err error) bool {
	code := status.Code(errorOf(err))
	if s.wantsLeader || code != codes.Unavailable && code != codes.ResourceExhausted {
		return false
	}
	select {
	case <-ctx.Done():
		return false
	case <-time.After(quiet):
		return true
	}
}

// present returns the map's revision, as soon as there is a primary.
func (s *watches) present() (kv.Revision, error) {
	for {
		now, err := s.api.present(s.ctx)
		if err == nil || !s.outlasts(s.ctx, err) {
			return now, err
		}
	}
}

// open begins a watch at its source, as soon as there is a primary.
func (s *watches) open(w *watch) (kv.Watcher, error) {
	for {
		events, err := s.api.opts.Service.Watch(w.ctx, &w.request)
		if err == nil || !s.outlasts(w.ctx, err) {
			return events, err
		}
	}
}

// loginError is [errorOf] for a login. A process that knows no users yet must not say "no leader":
// clients of etcd end their watches for good then.
func loginError(err error) error {
	if problem.CodeOf(err) == problem.NoPrimary {
		return status.Error(codes.Unavailable, sentence(err))
	}
	return errorOf(err)
}
