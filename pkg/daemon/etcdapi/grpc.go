package etcdapi

import (
	"context"
	"net"
	"runtime"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/encoding"
	_ "google.golang.org/grpc/encoding/proto" // registers the codec below
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/mem"
	"google.golang.org/grpc/peer"
	"google.golang.org/protobuf/proto"

	"understudy.example/pkg/sys/quota"
	"understudy.example/pkg/transport/access"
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

// answer is a message for a client, with the context of its call.
type answer struct {
	proto.Message
	ctx context.Context
}

// answering is a stream that sends each [answer] with its context.
type answering struct{ grpc.ServerStream }

// SendMsg implements [grpc.ServerStream].
func (s answering) SendMsg(m any) error {
	return s.ServerStream.SendMsg(answer{m.(proto.Message), s.Context()})
}

// codec encodes messages. Large answers take memory from the budget until they are sent: a client
// that reads slowly must not gather any number of them here.
type codec struct {
	encoding.CodecV2
	budget *quota.Budget
}

func newCodec(b *quota.Budget) codec { return codec{encoding.GetCodecV2("proto"), b} }

// Marshal implements [encoding.CodecV2].
func (c codec) Marshal(v any) (mem.BufferSlice, error) {
	a, ok := v.(answer)
	if !ok {
		return c.CodecV2.Marshal(v)
	}
	m := a.Message
	if proto.Size(m) <= quota.SmallRequest {
		return c.CodecV2.Marshal(m)
	}
	taken := c.budget.Memory()
	if err := takeFor(a.ctx, &taken, m, int64(proto.Size(m))); err != nil {
		return nil, err
	}
	text, err := proto.MarshalOptions{}.MarshalAppend(make([]byte, 0, taken.Size()), m)
	if err != nil {
		taken.Release()
		return nil, err
	}
	s := &sent{sync.OnceFunc(taken.Release)}
	runtime.AddCleanup(s, func(giveBack func()) { giveBack() }, s.giveBack) // package grpc forgets what a closed connection had not sent
	return mem.BufferSlice{mem.NewBuffer(&text, s)}, nil
}

// takeFor takes memory for the text of an answer. A watch has taken it together with that for its events:
// otherwise many watches of a large value would each have their events, and all would wait for each other.
func takeFor(ctx context.Context, m *quota.Memory, answer proto.Message, size int64) error {
	if _, ok := answer.(*pb.WatchResponse); ok {
		m.ForceAcquire(ctx, size)
		return nil
	}
	return m.Acquire(ctx, size)
}

// sent gives memory back when an answer was sent.
type sent struct{ giveBack func() }

// Get implements [mem.BufferPool].
func (*sent) Get(length int) *[]byte { return new(make([]byte, length)) }

// Put implements [mem.BufferPool].
func (s *sent) Put(*[]byte) { s.giveBack() }
