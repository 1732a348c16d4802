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
	// maxRequest bounds the message of a request, in bytes. As in etcd, it is the largest value and 512 KiB more.
	maxRequest = 1536<<10 + 512<<10
	// maxHeader bounds the header fields of a call, in bytes. As HTTP/2 defines, each field counts 32 bytes more.
	maxHeader = 16 << 10
	// maxStreams is how many calls a client may have on one connection. At this limit the client holds further
	// calls back, without any error. It is above [maxCalls], so that the client gets the error of that limit first.
	maxStreams = 2 * maxCalls

	// handshakeTimeout bounds the exchange of settings with which a connection begins.
	handshakeTimeout = 5 * time.Second
	// idleTimeout is how long a connection without calls stays open.
	idleTimeout = 2 * time.Minute
	// sendTimeout bounds the sending of one message of a stream to a client that does not read.
	sendTimeout = 10 * time.Second

	// The server pings a client after pingInterval, and closes the connection if pingTimeout passes without an
	// answer. WebSockets use the same times.
	pingInterval = 30 * time.Second
	pingTimeout  = 10 * time.Second
	// minClientPingInterval is the shortest interval at which a client may ping the server.
	minClientPingInterval = 5 * time.Second
)

// newServer returns a gRPC server with all services. Its listener must return values of type [*connection].
func (a *API) newServer() *grpc.Server {
	s := grpc.NewServer(
		grpc.Creds(passthroughCredentials{}),
		grpc.InTapHandle(a.beginCall),
		grpc.WaitForHandlers(true),
		grpc.ConnectionTimeout(handshakeTimeout),
		grpc.MaxConcurrentStreams(maxStreams),
		grpc.MaxHeaderListSize(maxHeader),
		grpc.MaxRecvMsgSize(maxRequest),
		grpc.ForceServerCodecV2(newCodec(a.opts.Budget)),
		grpc.UnaryInterceptor(a.interceptUnary),
		grpc.StreamInterceptor(interceptStream),
		grpc.KeepaliveParams(keepalive.ServerParameters{
			MaxConnectionIdle: idleTimeout,
			Time:              pingInterval,
			Timeout:           pingTimeout,
		}),
		grpc.KeepaliveEnforcementPolicy(keepalive.EnforcementPolicy{
			MinTime:             minClientPingInterval,
			PermitWithoutStream: true,
		}),
	)
	for desc, service := range a.services() {
		s.RegisterService(desc, service)
	}
	return s
}

// interceptUnary counts a large request in the budget while its call runs, and wraps the answer for the [codec].
// It does not wait for memory, because the request is in memory already.
func (a *API) interceptUnary(ctx context.Context, r any, call *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
	m := a.opts.Budget.Memory()
	defer m.Release()
	if size := proto.Size(r.(proto.Message)); size > quota.SmallRequest && !m.TryAcquire(ctx, int64(size)) {
		return nil, rpctypes.ErrGRPCRequestTooManyRequests
	}
	res, err := next(ctx, r)
	if err != nil {
		return nil, explainUnimplemented(call.FullMethod, err)
	}
	return outgoing{res.(proto.Message), ctx}, nil
}

// interceptStream wraps the answers of a stream for the [codec].
func interceptStream(service any, s grpc.ServerStream, call *grpc.StreamServerInfo, next grpc.StreamHandler) error {
	return explainUnimplemented(call.FullMethod, next(service, outgoingStream{s}))
}

// connListener is a [net.Listener] for connections that package httpd has accepted already. Package grpc takes
// connections only from a listener.
type connListener struct {
	incoming chan net.Conn
	ctx      context.Context
	cancel   context.CancelFunc
}

func newConnListener() *connListener {
	c := &connListener{incoming: make(chan net.Conn)}
	c.ctx, c.cancel = context.WithCancel(context.Background())
	return c
}

// add waits until Accept has returned the connection. If the listener is closed, it closes the connection.
func (c *connListener) add(conn net.Conn) {
	select {
	case c.incoming <- conn:
	case <-c.ctx.Done():
		_ = conn.Close() // the client connects to another process
	}
}

// Accept implements [net.Listener].
func (c *connListener) Accept() (net.Conn, error) {
	select {
	case conn := <-c.incoming:
		return conn, nil
	case <-c.ctx.Done():
		return nil, net.ErrClosed
	}
}

// Close implements [net.Listener].
func (c *connListener) Close() error {
	c.cancel()
	return nil
}

// Addr implements [net.Listener].
func (c *connListener) Addr() net.Addr { return &net.TCPAddr{} }

// passthroughCredentials are transport credentials that do no handshake: package secure has done that already, if
// the cluster uses encryption. They only attach the [peerInfo] of a connection to each of its calls.
type passthroughCredentials struct{}

// peerInfo is what a call knows of its connection.
type peerInfo struct {
	access.Peer
	used    func() // the argument of [API.ServeConn]
	conn    *connection
	leaving context.Context // from [web.DrainContext]; nil unless the connection is to a virtual address
}

// ConnOf returns the connection that was passed to [API.ServeConn] for the gRPC call of ctx. It returns nil for
// any other context.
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
func (passthroughCredentials) ServerHandshake(conn net.Conn) (net.Conn, credentials.AuthInfo, error) {
	return conn, conn.(*connection).info, nil
}

// ClientHandshake implements [credentials.TransportCredentials].
func (passthroughCredentials) ClientHandshake(
	_ context.Context, _ string, conn net.Conn,
) (net.Conn, credentials.AuthInfo, error) {
	return conn, peerInfo{}, nil
}

// Info implements [credentials.TransportCredentials].
func (passthroughCredentials) Info() credentials.ProtocolInfo { return credentials.ProtocolInfo{} }

// Clone implements [credentials.TransportCredentials].
func (p passthroughCredentials) Clone() credentials.TransportCredentials { return p }

// OverrideServerName implements [credentials.TransportCredentials].
func (passthroughCredentials) OverrideServerName(string) error { return nil }

// abortKey is the context key of the function that aborts a call.
type abortKey struct{}

// abortable returns a context for a call that [abort] can end, given any context derived from it. gRPC has no
// deadline for a single Send or Recv. Only the end of the call's own context frees a handler that is blocked there.
func abortable(ctx context.Context) context.Context {
	ctx, cancel := context.WithCancelCause(ctx) // The parent ends with the call, so this cannot leak.
	return context.WithValue(ctx, abortKey{}, cancel)
}

// abort ends the call that ctx belongs to. It does nothing if ctx is not derived from an [abortable] context.
func abort(ctx context.Context) { abortWithCause(ctx, nil) }

// abortWithCause is [abort] with a cause, which the client may receive: see [causeContext].
func abortWithCause(ctx context.Context, cause error) {
	if cancel, ok := ctx.Value(abortKey{}).(context.CancelCauseFunc); ok {
		cancel(cause)
	}
}

// outgoing is a message for a client, with the context of its call. The [codec] needs the context to acquire
// memory for that client, and package grpc passes it only the message.
type outgoing struct {
	proto.Message
	ctx context.Context
}

// outgoingStream wraps each message that it sends in an [outgoing].
type outgoingStream struct{ grpc.ServerStream }

// SendMsg implements [grpc.ServerStream].
func (s outgoingStream) SendMsg(m any) error {
	return s.ServerStream.SendMsg(outgoing{m.(proto.Message), s.Context()})
}

// codec is the codec for protocol buffers, with a bound on memory. A large answer counts in the budget until package
// grpc has sent it. Otherwise a client that reads slowly could pile up any number of answers in this process.
type codec struct {
	encoding.CodecV2
	budget *quota.Budget
}

func newCodec(b *quota.Budget) codec { return codec{encoding.GetCodecV2("proto"), b} }

// Marshal implements [encoding.CodecV2].
func (c codec) Marshal(v any) (mem.BufferSlice, error) {
	out, ok := v.(outgoing)
	if !ok {
		return c.CodecV2.Marshal(v)
	}
	m := out.Message
	if proto.Size(m) <= quota.SmallRequest {
		return c.CodecV2.Marshal(m)
	}
	memory := c.budget.Memory()
	if err := acquireForEncoding(out.ctx, &memory, m, int64(proto.Size(m))); err != nil {
		return nil, err
	}
	text, err := proto.MarshalOptions{}.MarshalAppend(make([]byte, 0, memory.Size()), m)
	if err != nil {
		memory.Release()
		return nil, err
	}
	pool := &releasingPool{sync.OnceFunc(memory.Release)}
	// Package grpc does not return the buffers that are still unsent when a connection closes. The garbage collector
	// releases the memory of those.
	runtime.AddCleanup(pool, func(release func()) { release() }, pool.release)
	return mem.BufferSlice{mem.NewBuffer(&text, pool)}, nil
}

// acquireForEncoding acquires memory for the encoded form of an answer. The answer of a watch does not wait, because
// [watchStream.bufferEvents] has acquired that memory together with the memory for the events. Otherwise many watches
// of one large value could fill the budget with their events, and then all wait for each other.
func acquireForEncoding(ctx context.Context, m *quota.Memory, answer proto.Message, size int64) error {
	if _, ok := answer.(*pb.WatchResponse); ok {
		m.ForceAcquire(ctx, size)
		return nil
	}
	return m.Acquire(ctx, size)
}

// releasingPool is a [mem.BufferPool] for a single buffer. Package grpc puts the buffer back when it has sent it,
// and that releases its memory in the budget.
type releasingPool struct{ release func() }

// Get implements [mem.BufferPool].
func (*releasingPool) Get(length int) *[]byte { return new(make([]byte, length)) }

// Put implements [mem.BufferPool].
func (p *releasingPool) Put(*[]byte) { p.release() }
