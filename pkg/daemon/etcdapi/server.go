package etcdapi

import (
	"context"
	"errors"
	"net"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"
	"google.golang.org/grpc/tap"
	"google.golang.org/protobuf/proto"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/sys/quota"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/web"
)

const (
	// maxHeader is the most bytes of a call's header fields. Each counts with 32 more, as in HTTP/2.
	maxHeader = 16 << 10
	// maxStreams is how many calls a client may begin on one connection. At this limit it holds back
	// further calls without an error. So it is more than [maxCalls], above which calls get one.
	maxStreams = 2 * maxCalls
	// handshakeTimeout bounds the settings that begin a connection.
	handshakeTimeout = 5 * time.Second
	// idleTimeout is how long a connection without calls stays open.
	idleTimeout = 2 * time.Minute
	// A client that does not answer a ping in time is gone. Clients may ping every five seconds.
	pingEvery   = 30 * time.Second
	pingTimeout = 10 * time.Second
	pingLeast   = 5 * time.Second
)

func (a *API) newServer() *grpc.Server {
	s := grpc.NewServer(
		grpc.Creds(accepted{}), grpc.InTapHandle(a.begin), grpc.WaitForHandlers(true), grpc.ConnectionTimeout(handshakeTimeout),
		grpc.MaxConcurrentStreams(maxStreams), grpc.MaxHeaderListSize(maxHeader), grpc.MaxRecvMsgSize(maxRequest), grpc.ForceServerCodecV2(newCodec(a.opts.Budget)),
		grpc.UnaryInterceptor(func(ctx context.Context, r any, call *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
			m := a.opts.Budget.Memory()
			defer m.Release()
			if size := proto.Size(r.(proto.Message)); size > quota.SmallRequest && !m.TryAcquire(ctx, int64(size)) {
				return nil, rpctypes.ErrGRPCRequestTooManyRequests
			}
			res, err := next(ctx, r)
			if err != nil {
				return nil, missing(call.FullMethod, err)
			}
			return answer{res.(proto.Message), ctx}, nil
		}),
		grpc.StreamInterceptor(func(srv any, s grpc.ServerStream, call *grpc.StreamServerInfo, next grpc.StreamHandler) error {
			return missing(call.FullMethod, next(srv, answering{s}))
		}),
		grpc.KeepaliveParams(keepalive.ServerParameters{MaxConnectionIdle: idleTimeout, Time: pingEvery, Timeout: pingTimeout}),
		grpc.KeepaliveEnforcementPolicy(keepalive.EnforcementPolicy{MinTime: pingLeast, PermitWithoutStream: true}),
	)
	for desc, service := range a.services() {
		s.RegisterService(desc, service)
	}
	return s
}

// missing adds what to do instead to the error of a call that is not there.
func missing(call string, err error) error {
	if status.Code(err) != codes.Unimplemented {
		return err
	}
	return status.Errorf(codes.Unimplemented, "Understudy does not have etcd's call %s: its command client manages the cluster and its users", call)
}

// Run serves the connections that ServeConn brings, until Shutdown.
func (a *API) Run(context.Context) error {
	if err := a.server.Serve(a.conns); !errors.Is(err, grpc.ErrServerStopped) {
		return err
	}
	return nil
}

// ServeConn takes over a connection that has begun as HTTP/2. ctx has what package access knows of
// the peer, and need not last. used is called for each call of a user. For a connection to a
// virtual address, it returns when that has ended.
func (a *API) ServeConn(ctx context.Context, conn net.Conn, used func()) {
	c := a.newConnection(ctx, conn, used)
	if c.info.leaving != nil && a.sockets.TryRLock() {
		defer a.sockets.RUnlock()
		a.serveApart(c)
		return
	}
	a.conns.add(c)
}

// serveApart serves a connection to a virtual address until it ends. Before the address moves, the
// client then makes its next calls on a new connection. Package grpc does that only for a whole
// server, so the connection has its own.
func (a *API) serveApart(c *connection) {
	server, one := a.newServer(), newConns()
	var serving sync.WaitGroup
	serving.Go(func() { _ = server.Serve(one) }) // it ends with the stop below
	one.add(c)
	select {
	case <-c.ctx.Done():
	case <-c.info.leaving.Done():
	}
	server.GracefulStop()
	serving.Wait()
}

// Shutdown ends all calls that wait for something, and waits for the others until ctx ends.
func (a *API) Shutdown(ctx context.Context) {
	a.end()
	closed := make(chan struct{})
	go func() { // ends soon: a WebSocket waits only seconds for its client
		a.sockets.Lock()
		defer a.sockets.Unlock()
		close(closed)
	}()
	defer func() {
		select {
		case <-closed:
		case <-ctx.Done():
		}
	}()
	defer context.AfterFunc(ctx, a.server.Stop)()
	a.server.GracefulStop()
	_ = a.conns.Close() // where Run was never called
}

// conns is the listener of package grpc.
type conns struct {
	arrived chan net.Conn
	ctx     context.Context
	close   context.CancelFunc
}

func newConns() *conns {
	c := &conns{arrived: make(chan net.Conn)}
	c.ctx, c.close = context.WithCancel(context.Background())
	return c
}

func (c *conns) add(conn net.Conn) {
	select {
	case c.arrived <- conn:
	case <-c.ctx.Done():
		_ = conn.Close() // the client connects to another process
	}
}

// Accept implements [net.Listener].
func (c *conns) Accept() (net.Conn, error) {
	select {
	case conn := <-c.arrived:
		return conn, nil
	case <-c.ctx.Done():
		return nil, net.ErrClosed
	}
}

// Close implements [net.Listener].
func (c *conns) Close() error {
	c.close()
	return nil
}

// Addr implements [net.Listener].
func (c *conns) Addr() net.Addr { return &net.TCPAddr{} }

// accepted are the credentials of connections that package secure has encrypted already, if they
// are. They pass on the peer.
type accepted struct{}

// peerInfo is what a call knows of its connection.
type peerInfo struct {
	access.Peer
	used func()
	conn *connection
	// leaving is that of [web.Leaving].
	leaving context.Context
}

// ConnOf returns the connection of a call over gRPC, or nil.
func ConnOf(ctx context.Context) net.Conn {
	if p, ok := peer.FromContext(ctx); ok {
		if info, ok := p.AuthInfo.(peerInfo); ok {
			return info.conn.Conn
		}
	}
	return nil
}

// AuthType implements [credentials.AuthInfo].
func (peerInfo) AuthType() string { return "understudy" }

// ServerHandshake implements [credentials.TransportCredentials].
func (accepted) ServerHandshake(conn net.Conn) (net.Conn, credentials.AuthInfo, error) {
	return conn, conn.(*connection).info, nil
}

// ClientHandshake implements [credentials.TransportCredentials].
func (accepted) ClientHandshake(_ context.Context, _ string, conn net.Conn) (net.Conn, credentials.AuthInfo, error) {
	return conn, peerInfo{}, nil
}

// Info implements [credentials.TransportCredentials].
func (accepted) Info() credentials.ProtocolInfo { return credentials.ProtocolInfo{} }

// Clone implements [credentials.TransportCredentials].
func (a accepted) Clone() credentials.TransportCredentials { return a }

// OverrideServerName implements [credentials.TransportCredentials].
func (accepted) OverrideServerName(string) error { return nil }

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

type abortKey struct{}

// abortable returns a context that abort ends. Only the end of its context frees a call from a
// client that does not read.
func abortable(ctx context.Context) context.Context {
	ctx, cancel := context.WithCancelCause(ctx) // it ends with the call at the latest
	return context.WithValue(ctx, abortKey{}, cancel)
}

func abort(ctx context.Context) { refuse(ctx, nil) }

// refuse is abort with a reason.
func refuse(ctx context.Context, why error) {
	if cancel, ok := ctx.Value(abortKey{}).(context.CancelCauseFunc); ok {
		cancel(why)
	}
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
