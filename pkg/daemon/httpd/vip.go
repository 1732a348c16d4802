package httpd

import (
	"context"
	"errors"
	"maps"
	"net"
	"net/http"
	"net/netip"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/web"
)

const (
	// drainIdleTimeout is how long a drain leaves an idle connection open. An active client sends its next request
	// within this time and gets "Connection: close" in the response.
	drainIdleTimeout = 400 * time.Millisecond
	// firstRequestTimeout is how long a drain waits for a new connection's first request.
	firstRequestTimeout = time.Second
	// pauseThreshold is the gap between drain steps at which the process is assumed to have been paused. Requests may
	// then be waiting unread, so drainIdleTimeout restarts.
	pauseThreshold = 100 * time.Millisecond
)

// VIPConns tracks a server's connections to a virtual IP (VIP), which moves between machines with the primary. It
// is safe for concurrent use.
//
// A connection that is still open when the VIP is removed hangs, because not even its close reaches the client. The
// node therefore drains these connections before releasing the VIP, while it keeps serving on its other addresses.
// [http.Server.Shutdown] cannot do this, because it stops the whole server permanently. Closing all idle connections
// immediately is also wrong: a request that races with the close fails, and the client cannot tell whether it was
// executed.
//
// A drain instead lets the clients close. It starts by canceling drainCtx, which every connection shares:
//
//   - Subsequent responses carry "Connection: close".
//   - Long-lived requests such as watches are canceled, and their clients reconnect.
//   - The server closes a connection only after it has been idle for drainIdleTimeout during the drain. A connection
//     that was never used also gets firstRequestTimeout.
//
// The invariant is that Drain never closes a connection that the [listener] considers busy. It claims idle connections
// by compare-and-swap on their state, so a request that has just started keeps its connection. Only Close interrupts
// requests.
//
// VIPConns has no goroutine. The node's package vip polls Drain and decides how long to wait. mu is never held
// while closing a connection, because vipConn.Close acquires it.
type VIPConns struct {
	address netip.Addr

	mu   sync.Mutex // guards the fields below
	open map[*vipConn]struct{}
	// drainCtx is given to each new connection. It is canceled when a drain starts, and replaced by Resume.
	drainCtx   context.Context
	beginDrain context.CancelFunc // cancels drainCtx
	drainStart time.Time          // when the drain started or last resumed from a pause
	lastStep   time.Time          // when step was last called
}

// NewVIPConns returns an empty set of connections to address.
func NewVIPConns(address netip.Addr) *VIPConns {
	v := &VIPConns{address: address, open: map[*vipConn]struct{}{}}
	v.drainCtx, v.beginDrain = context.WithCancel(context.Background())
	return v
}

// Track returns the connection to use in place of conn, which was just accepted. Only connections to the VIP are
// tracked. Call it before the TLS handshake, so that a drain also covers connections that are still being established.
func (v *VIPConns) Track(conn net.Conn) net.Conn {
	local, err := netip.ParseAddrPort(conn.LocalAddr().String())
	if err != nil || local.Addr().Unmap() != v.address {
		return conn
	}
	v.mu.Lock()
	defer v.mu.Unlock()
	c := &vipConn{Conn: conn, set: v, acceptedAt: time.Now(), drainCtx: v.drainCtx}
	v.open[c] = struct{}{}
	return c
}

// Resume cancels a drain. Connections accepted afterwards are served normally.
func (v *VIPConns) Resume() {
	v.mu.Lock()
	defer v.mu.Unlock()
	if v.drainCtx.Err() != nil {
		v.drainCtx, v.beginDrain = context.WithCancel(context.Background())
	}
}

// Drain starts or continues a drain and reports whether all connections are closed. It does not block. Poll it until it
// returns true, at intervals well below 100ms; a longer gap restarts the wait for idle connections.
func (v *VIPConns) Drain() bool {
	open, drainStart := v.step()
	for _, c := range open {
		c.closeIdle(drainStart)
	}
	return len(open) == 0
}

// Close closes all connections, even those with requests in flight.
func (v *VIPConns) Close() {
	open, _ := v.step()
	for _, c := range open {
		_ = c.Close()
	}
}

// step starts a drain or records that the current one continues. It returns the open connections and the time since
// which the drain has run without a pause.
func (v *VIPConns) step() ([]*vipConn, time.Time) {
	v.mu.Lock()
	defer v.mu.Unlock()
	now := time.Now()
	if v.drainCtx.Err() == nil || now.Sub(v.lastStep) >= pauseThreshold {
		v.beginDrain()
		v.drainStart = now
	}
	v.lastStep = now
	return slices.Collect(maps.Keys(v.open)), v.drainStart
}

// vipConn is a connection to the VIP, underneath any TLS layer.
type vipConn struct {
	net.Conn
	set        *VIPConns
	acceptedAt time.Time
	drainCtx   context.Context
	httpConn   atomic.Pointer[connection] // the HTTP server's wrapper; nil until the server has accepted it
}

// closeIdle closes the connection if it has been idle for drainIdleTimeout since drainStart.
func (c *vipConn) closeIdle(drainStart time.Time) {
	httpConn := c.httpConn.Load()
	if time.Since(drainStart) < drainIdleTimeout {
		return
	}
	unused := httpConn == nil || !httpConn.used.Load()
	if unused && time.Since(c.acceptedAt) < firstRequestTimeout {
		return
	}
	if httpConn == nil {
		_ = c.Close() // It is still handshaking, or is a member's pre-opened connection.
		return
	}
	state := httpConn.state.Load()
	idle := state > stateBusy && time.Since(time.Unix(0, state)) >= drainIdleTimeout
	if idle && httpConn.state.CompareAndSwap(state, stateClosed) {
		_ = httpConn.Conn.Close()
	}
}

// Close implements [net.Conn].
func (c *vipConn) Close() error {
	c.set.mu.Lock()
	delete(c.set.open, c)
	c.set.mu.Unlock()
	return c.Conn.Close()
}

// CloseWrite half-closes the connection, like [net.TCPConn.CloseWrite].
func (c *vipConn) CloseWrite() error {
	if half, ok := c.Conn.(interface{ CloseWrite() error }); ok {
		return half.CloseWrite()
	}
	return errors.ErrUnsupported
}

// NetConn returns the wrapped connection.
func (c *vipConn) NetConn() net.Conn { return c.Conn }

// withVIPDrain searches the connections wrapped by c for a vipConn. If it finds one, it links it to c and adds its
// drainCtx to ctx.
func withVIPDrain(ctx context.Context, c *connection) context.Context {
	for conn := c.Conn; ; {
		switch inner := conn.(type) {
		case *vipConn:
			inner.httpConn.Store(c)
			c.drainCtx = inner.drainCtx
			return web.WithDrain(ctx, inner.drainCtx)
		case interface{ NetConn() net.Conn }:
			conn = inner.NetConn()
		default:
			return ctx
		}
	}
}

// applyDrain applies a drain to requests on VIP connections.
func applyDrain(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		drainCtx := requestConnection(r).drainCtx
		if drainCtx != nil && drainCtx.Err() != nil {
			w.Header().Set("Connection", "close")
		}
		if drainCtx != nil && access.IsStreaming(r) {
			ctx, cancel := context.WithCancel(r.Context())
			defer cancel()
			stopWatching := context.AfterFunc(drainCtx, cancel)
			defer stopWatching()
			r = r.WithContext(ctx)
			// The header is sent long before any drain. The client retries a canceled request immediately and must not
			// reuse this connection for it.
			w.Header().Set("Connection", "close")
		}
		next.ServeHTTP(w, r)
	})
}
