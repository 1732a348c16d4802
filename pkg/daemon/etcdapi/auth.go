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

// authenticateCall finds the user of a gRPC call, and refuses the call if there is none. It sees only the header
// fields, so a client without a login cannot make the process read a message. The exceptions are Authenticate and
// MemberList, which a client may need before it has a token. The returned context has the user, and is
// [abortable]. For calls in JSON, package access has done the login already.
func (a *API) authenticateCall(ctx context.Context, call *tap.Info) (context.Context, error) {
	p, _ := peer.FromContext(ctx)
	info, _ := p.AuthInfo.(peerInfo)
	ctx = access.WithAddress(access.WithPeer(web.WithDrain(ctx, info.leaving), info.Peer), p.Addr.String())
	switch {
	case !access.IsUnauthenticated(ctx):
		info.used()
		return abortable(ctx), nil
	case call.FullMethodName == pb.Auth_Authenticate_FullMethodName,
		call.FullMethodName == pb.Cluster_MemberList_FullMethodName:
		return a.unauthenticated.add(abortable(ctx)), nil
	}
	token := ""
	for _, name := range []string{rpctypes.TokenFieldNameGRPC, rpctypes.TokenFieldNameSwagger} {
		if values := call.Header.Get(name); token == "" && len(values) > 0 {
			token = values[0]
		}
	}
	var err error
	switch {
	case token != "":
		ctx, err = a.opts.Users.Login(ctx, token)
	case info.Key != "": // The client has shown a certificate.
		ctx, err = a.opts.Users.LoginByKey(ctx)
	default:
		return ctx, rpctypes.ErrGRPCUserEmpty
	}
	if err != nil {
		return ctx, loginError(err)
	}
	info.used()
	return abortable(ctx), nil
}

// loginError is [toEtcdError] for a failed login or check of rights. A process that has not received the list of
// users yet must not answer "no leader", because etcd's clients then end their watches for good.
func loginError(err error) error {
	if problem.CodeOf(err) == problem.NoPrimary {
		return status.Error(codes.Unavailable, errorText(err))
	}
	return toEtcdError(err)
}

const (
	// maxUnauthenticated bounds the calls without a login, for all clients together. Each of them can hold a
	// message of [maxRequest] bytes.
	maxUnauthenticated = 100
	// unauthenticatedTimeout is how long such a call may take.
	unauthenticatedTimeout = 5 * time.Second
)

// unauthenticatedCalls bounds the calls that are under way without a login. At the limit, a new call aborts the
// oldest one. If it were refused instead, a client whose messages never end could block all logins.
type unauthenticatedCalls struct {
	mu    sync.Mutex // guards calls
	calls list.List  // of context.CancelFunc, the oldest first
}

// add counts a call until its context ends. It returns that context, which ends with ctx, after
// [unauthenticatedTimeout], or when a newer call displaces this one.
func (u *unauthenticatedCalls) add(ctx context.Context) context.Context {
	ctx, cancel := context.WithTimeout(ctx, unauthenticatedTimeout)
	u.mu.Lock()
	defer u.mu.Unlock()
	if u.calls.Len() >= maxUnauthenticated {
		oldest := u.calls.Remove(u.calls.Front()).(context.CancelFunc)
		oldest()
	}
	element := u.calls.PushBack(cancel)
	context.AfterFunc(ctx, func() {
		u.mu.Lock()
		defer u.mu.Unlock()
		u.calls.Remove(element) // This does nothing if the call was displaced.
	})
	return ctx
}

// authService is etcd's service Auth.
type authService struct {
	*API
	pb.UnimplementedAuthServer
}

// Authenticate implements [pb.AuthServer]. The token that it returns is the password itself. So every process can
// check the token, and there is no session to store.
func (s authService) Authenticate(ctx context.Context, r *pb.AuthenticateRequest) (*pb.AuthenticateResponse, error) {
	if !access.PeerOf(ctx).Encrypted {
		return nil, rpctypes.ErrGRPCAuthNotEnabled
	}
	_, err := s.opts.Users.Login(ctx, access.Authorization(r.Name, r.Password))
	switch {
	case problem.CodeOf(err) == problem.Unauthenticated:
		return nil, rpctypes.ErrGRPCAuthFailed
	case err != nil:
		return nil, toEtcdError(err)
	}
	return &pb.AuthenticateResponse{Header: s.header(0), Token: r.Password}, nil
}
