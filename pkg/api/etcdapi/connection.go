package etcdapi

import (
	"context"
	"errors"
	"net"
	"sync/atomic"
	"time"

	"understudy.example/pkg/sys/quota"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/httpx"
)

var errAnonymousLimit = errors.New("traffic limit exceeded on unauthenticated connection")

// connection is a client's HTTP/2 connection. It does not parse the traffic. Until the peer authenticates, it may send
// only [maxBytesBeforeLogin], which bounds the input that package grpc can buffer for it. The same limit applies to the
// output, because package grpc quotes invalid headers in errors that it queues for a peer that does not read.
type connection struct {
	net.Conn
	peerCtx context.Context             // carries the peer identity from package access
	admit   func(context.Context) error // as passed to [API.ServeConn]
	api     *API
	ctx     context.Context // canceled by Close
	cancel  context.CancelFunc

	recvSem        chan struct{}                 // semaphore; see [grpcStream.RecvMsg]
	user           atomic.Pointer[quota.Account] // account of the latest login; nil before the first
	anonymousCalls atomic.Int32                  // open calls started before the first login
	longLived      atomic.Int64                  // open calls that satisfy [method.isLongLived]
	received       int                           // bytes read before the first login; owned by the reader goroutine
	sent           int                           // bytes written before the first login; used only by Write
}

func (a *API) newConnection(ctx context.Context, conn net.Conn, admit func(context.Context) error) *connection {
	c := &connection{
		Conn:    conn,
		peerCtx: access.WithAddress(ctx, conn.RemoteAddr().String()),
		admit:   admit,
		api:     a,
		recvSem: make(chan struct{}, max(1, a.opts.Ledger.Share(quota.Receives)/4)),
	}
	c.ctx, c.cancel = context.WithCancel(context.Background())
	if ctx := c.withPeer(c.ctx); !access.IsUnauthenticated(ctx) {
		c.recordLogin(ctx)
	}
	return c
}

// withPeer returns the base context for a call on c, before authentication.
func (c *connection) withPeer(ctx context.Context) context.Context {
	return httpx.WithLifetime(access.WithSenderFrom(ctx, c.peerCtx), c.ctx)
}

// recordLogin returns the account of the user in ctx and remembers it for later calls that carry no token. etcd's Go
// client reauthenticates for every stream it opens, often many concurrently.
func (c *connection) recordLogin(ctx context.Context) *quota.Account {
	caller, account := access.CallerFromContext(ctx), c.user.Load()
	if account == nil || account.Caller() != caller {
		account = new(c.api.opts.Ledger.Account(caller))
		c.user.Store(account)
	}
	return account
}

// Read implements [net.Conn].
func (c *connection) Read(p []byte) (int, error) {
	if c.user.Load() != nil {
		return c.Conn.Read(p)
	}
	if c.received >= maxBytesBeforeLogin {
		return 0, errAnonymousLimit
	}
	n, err := c.Conn.Read(p[:min(len(p), maxBytesBeforeLogin-c.received)])
	c.received += n
	return n, err
}

// Write implements [net.Conn].
func (c *connection) Write(p []byte) (int, error) {
	if c.user.Load() == nil {
		c.sent += len(p)
		if c.sent > maxBytesBeforeLogin {
			_ = c.Close()
			return 0, errAnonymousLimit
		}
	}
	_ = c.SetWriteDeadline(time.Now().Add(httpx.ResponseTimeout)) // A broken connection fails the write too.
	n, err := c.Conn.Write(p)
	if err != nil {
		_ = c.Close() // Package grpc leaves closing to its reader, which may be blocked on this write.
	}
	return n, err
}

// Close implements [net.Conn].
func (c *connection) Close() error {
	c.cancel()
	return c.Conn.Close()
}
