package etcdapi

import (
	"container/list"
	"context"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"
	"google.golang.org/grpc/tap"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/web"
)

// admit decides whether a call may begin, before anything of its message is read. The returned
// context has the user.
func (a *API) admit(ctx context.Context, call *tap.Info) (context.Context, error) {
	p, _ := peer.FromContext(ctx)
	info, _ := p.AuthInfo.(peerInfo)
	ctx = access.WithAddress(access.WithPeer(web.WithLeaving(ctx, info.leaving), info.Peer), p.Addr.String())
	switch {
	case !access.IsStranger(ctx):
		info.used()
		return abortable(ctx), nil
	case call.FullMethodName == pb.Auth_Authenticate_FullMethodName || call.FullMethodName == pb.Cluster_MemberList_FullMethodName:
		return a.strangers.enter(abortable(ctx)), nil
	}
	token := ""
	for _, name := range []string{rpctypes.TokenFieldNameGRPC, rpctypes.TokenFieldNameSwagger} {
		if values := call.Header.Get(name); token == "" && len(values) > 0 {
			token = values[0]
		}
	}
	login := func() (context.Context, error) { return a.opts.Users.Login(ctx, token) }
	if token == "" && info.Key != "" {
		login = func() (context.Context, error) { return a.opts.Users.LoginByKey(ctx) }
	} else if token == "" {
		return ctx, rpctypes.ErrGRPCUserEmpty
	}
	ctx, err := login()
	if err != nil {
		return ctx, loginError(err)
	}
	info.used()
	return abortable(ctx), nil
}

// loginError is [errorOf] for a login. A process that knows no users yet must not say "no leader":
// clients of etcd end their watches for good then.
func loginError(err error) error {
	if problem.CodeOf(err) == problem.NoPrimary {
		return status.Error(codes.Unavailable, sentence(err))
	}
	return errorOf(err)
}

const (
	// maxStrangers bounds the calls of clients that have not logged in, for all of them together. Each
	// can hold a message of [maxRequest].
	maxStrangers = 100
	// strangerTimeout is how long such a call may take.
	strangerTimeout = 5 * time.Second
)

// strangers are the calls that are under way without a login. A new one ends the oldest at the limit:
// clients whose messages never end keep no other client from its login.
type strangers struct {
	mu    sync.Mutex
	calls list.List // of context.CancelFunc, the oldest first
}

// enter returns a context that ends when the call must give way. It ends with ctx at the latest.
func (s *strangers) enter(ctx context.Context) context.Context {
	ctx, cancel := context.WithTimeout(ctx, strangerTimeout)
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.calls.Len() >= maxStrangers {
		oldest := s.calls.Remove(s.calls.Front()).(context.CancelFunc)
		oldest()
	}
	place := s.calls.PushBack(cancel)
	context.AfterFunc(ctx, func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		s.calls.Remove(place) // no effect if it has given way
	})
	return ctx
}

// authService is etcd's service Auth.
type authService struct {
	*API
	pb.UnimplementedAuthServer
}

// Authenticate implements [pb.AuthServer]. The token is the password itself.
func (a authService) Authenticate(ctx context.Context, r *pb.AuthenticateRequest) (*pb.AuthenticateResponse, error) {
	if !access.PeerOf(ctx).Encrypted {
		return nil, rpctypes.ErrGRPCAuthNotEnabled
	}
	_, err := a.opts.Users.Login(ctx, access.Authorization(r.Name, r.Password))
	switch {
	case problem.CodeOf(err) == problem.Unauthenticated:
		return nil, rpctypes.ErrGRPCAuthFailed
	case err != nil:
		return nil, errorOf(err)
	}
	return &pb.AuthenticateResponse{Header: a.header(0), Token: r.Password}, nil
}
