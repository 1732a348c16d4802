package etcdapi

import (
	"context"
	"math"
	"net"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/experimental"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/mem"
	"google.golang.org/grpc/peer"

	"understudy.example/pkg/sys/quota"
)

const (
	// maxRequestBytes is the maximum request size in bytes. As in etcd, it is the maximum value size plus 512 KiB.
	maxRequestBytes = 1536<<10 + 512<<10
	// maxHeaderBytes limits a call's headers, in bytes. HTTP/2 counts 32 bytes of overhead per field.
	maxHeaderBytes = 16 << 10
	// streamWindow is the per-stream flow control window. It must be static rather than grow with the link speed, as it
	// does by default; see [grpcStream.RecvMsg]. The connection window pins no memory.
	streamWindow, connectionWindow = 64 << 10, 16 << 20

	// handshakeTimeout limits the initial HTTP/2 settings exchange.
	handshakeTimeout = 5 * time.Second
	// idleTimeout is how long a connection without calls stays open.
	idleTimeout = 2 * time.Minute
	// sendTimeout limits how long sending one stream message may block on a client that is not reading.
	sendTimeout = 10 * time.Second

	// The server pings a client after pingInterval and closes the connection if there is no reply within pingTimeout.
	// WebSockets use the same values.
	pingInterval = 30 * time.Second
	pingTimeout  = 10 * time.Second
	// minClientPingInterval is the shortest interval at which a client may ping the server.
	minClientPingInterval = 5 * time.Second
)

// newServer returns a gRPC server with all services registered. Its listener must yield [*connection] values.
func (a *API) newServer() *grpc.Server {
	// At this limit, clients queue further calls locally. It is below the caller's quota, so a single connection is
	// never rejected.
	maxStreams := uint32(min(a.opts.Ledger.Share(quota.Calls)/8*7, math.MaxInt32))
	s := grpc.NewServer(
		grpc.Creds(passthroughCredentials{}),
		grpc.InTapHandle(a.beginCall),
		grpc.WaitForHandlers(true),
		grpc.ConnectionTimeout(handshakeTimeout),
		grpc.MaxConcurrentStreams(maxStreams),
		grpc.MaxHeaderListSize(maxHeaderBytes),
		grpc.MaxRecvMsgSize(maxRequestBytes),
		grpc.StaticStreamWindowSize(streamWindow),
		grpc.StaticConnWindowSize(connectionWindow),
		grpc.ReadBufferSize(8<<10),
		experimental.BufferPool(mem.NopBufferPool{}), // Pooled buffers can be much larger than the charged size.
		grpc.ForceServerCodecV2(rawCodec{}),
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
	for _, d := range a.serviceDescs {
		s.RegisterService(d, nil)
	}
	return s
}

// connListener is a [net.Listener] for connections already accepted by package httpd. Package grpc only takes
// connections from a listener.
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

// add blocks until Accept returns conn. If the listener is closed, it closes conn instead.
func (c *connListener) add(conn net.Conn) {
	select {
	case c.incoming <- conn:
	case <-c.ctx.Done():
		_ = conn.Close() // the client will reconnect to another process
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

// passthroughCredentials performs no handshake, because package secure has already done so if the cluster uses TLS. It
// only attaches a connection's [peerInfo] to each of its calls.
type passthroughCredentials struct{}

// peerInfo links a call to its connection.
type peerInfo struct{ conn *connection }

// connectionFromContext returns the connection of the gRPC call in ctx, or nil if there is none.
func connectionFromContext(ctx context.Context) *connection {
	if p, ok := peer.FromContext(ctx); ok {
		if info, ok := p.AuthInfo.(peerInfo); ok {
			return info.conn
		}
	}
	return nil
}

// AuthType implements [credentials.AuthInfo].
func (peerInfo) AuthType() string { return "understudy" }

// ServerHandshake implements [credentials.TransportCredentials].
func (passthroughCredentials) ServerHandshake(conn net.Conn) (net.Conn, credentials.AuthInfo, error) {
	return conn, peerInfo{conn.(*connection)}, nil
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

// rawCodec passes messages through as bytes, leaving encoding and decoding to [grpcStream], which must charge them
// first. A codec has no access to the call, and package grpc would report its errors as Internal.
type rawCodec struct{}

// Marshal implements grpc's CodecV2 interface.
func (rawCodec) Marshal(v any) (mem.BufferSlice, error) { return v.(mem.BufferSlice), nil }

// Unmarshal implements grpc's CodecV2 interface. The receiver must free the buffers.
func (rawCodec) Unmarshal(data mem.BufferSlice, v any) error {
	data.Ref()
	*v.(*mem.BufferSlice) = data
	return nil
}

// Name implements grpc's CodecV2 interface.
func (rawCodec) Name() string { return "proto" }
