package etcdapi

import (
	"context"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/access"
)

// Limits for unauthenticated connections. Package httpd limits the number of such connections.
const (
	// maxLoginBytes is the maximum size in bytes of an unauthenticated request. A name and password need less than 200.
	maxLoginBytes = 1 << 10
	// maxBytesBeforeLogin limits the total bytes the connection may send and, separately, receive.
	maxBytesBeforeLogin = 2 * maxHeaderBytes
	// memberListCost is how much of that budget a MemberList call consumes. If the peer grants no flow control window,
	// package grpc retains the stream and its response after the call returns.
	memberListCost = 2 << 10
	// maxAnonymousCalls limits the concurrent calls on an unauthenticated connection.
	maxAnonymousCalls = 2
	// loginTimeout is how long an unauthenticated call may take to send its request.
	loginTimeout = 5 * time.Second
)

// authenticateCall authenticates a gRPC call from its headers alone and returns a context carrying the user. JSON calls
// are authenticated by package access instead.
func (a *API) authenticateCall(ctx context.Context, m *method, header metadata.MD) (context.Context, error) {
	if !access.IsUnauthenticated(ctx) {
		return ctx, nil
	}
	token := ""
	for _, name := range []string{rpctypes.TokenFieldNameGRPC, rpctypes.TokenFieldNameSwagger} {
		if values := header.Get(name); token == "" && len(values) > 0 {
			token = values[0]
		}
	}
	var err error
	switch {
	case token != "":
		ctx, err = a.opts.Users.Login(ctx, token)
	case access.PeerFromContext(ctx).Key != "": // The client presented a certificate.
		ctx, err = a.opts.Users.LoginByKey(ctx)
	default:
		if m.permission != noPermission {
			_ = a.authError(ctx, m.name, problem.Errorf(problem.Unauthenticated, "missing auth token"))
		}
		return ctx, rpctypes.ErrGRPCUserEmpty
	}
	return ctx, a.authError(ctx, m.name, err)
}

// authError is [toEtcdError] for authentication and authorization results, and audits denials. A process that has not
// yet received the user list must not return "no leader", because etcd clients then cancel their watches permanently.
func (a *API) authError(ctx context.Context, action string, err error) error {
	a.opts.Users.AuditDenial(ctx, action, "map "+protocol.DefaultMapName, err)
	if problem.CodeOf(err) == problem.NoPrimary {
		return status.Error(codes.Unavailable, errorText(err))
	}
	return toEtcdError(err)
}

// authService implements etcd's Auth service.
type authService struct {
	*API
	pb.UnimplementedAuthServer
}

// Authenticate implements [pb.AuthServer]. The returned token is the password itself, so any process can verify it and
// no session state is needed.
func (s authService) Authenticate(ctx context.Context, r *pb.AuthenticateRequest) (*pb.AuthenticateResponse, error) {
	if access.PeerFromContext(ctx).IsOpen() {
		return nil, rpctypes.ErrGRPCAuthNotEnabled
	}
	user, err := s.opts.Users.Login(ctx, access.Authorization(r.Name, r.Password))
	switch {
	case problem.CodeOf(err) == problem.Unauthenticated:
		_ = s.authError(user, pb.Auth_Authenticate_FullMethodName, err)
		return nil, rpctypes.ErrGRPCAuthFailed
	case err != nil:
		return nil, toEtcdError(err)
	}
	if c := connectionFromContext(ctx); c != nil {
		c.recordLogin(user)
	}
	return &pb.AuthenticateResponse{Header: s.header(0), Token: r.Password}, nil
}
