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
	// drainIdle is how long a drain leaves an idle connection open. A request that crosses the close
	// fails, so a client that is at work must get "Connection: close" with an answer instead.
	drainIdle = 400 * time.Millisecond
	// drainNew is how long after its start a connection has for its first request.
	drainNew = time.Second
	// drainPause is the time between two steps of a drain from which the process counts as paused.
	// Requests may be unread then, so drainIdle begins anew.
	drainPause = 100 * time.Millisecond
)

// VirtualConns are the connections of a server to an address that moves between machines. Those that
// are open when the address goes would hang. So they are drained, while the server goes on at its
// other addresses. The methods may be called concurrently.
type VirtualConns struct {
	address netip.Addr

	mu      sync.Mutex // guards the fields below
	open    map[*virtualConn]struct{}
	leaving context.Context // of new connections
	leave   context.CancelFunc
	since   time.Time // of the drain, or of the end of its last pause
	stepped time.Time // its last step
}

// NewVirtualConns returns the connections to an address, of which there are none yet.
func NewVirtualConns(address netip.Addr) *VirtualConns {
	v := &VirtualConns{address: address, open: map[*virtualConn]struct{}{}}
	v.leaving, v.leave = context.WithCancel(context.Background())
	return v
}

// Track returns a connection that was just accepted, and notes it if it is one to the address. It
// must come below any encryption: connections count before their handshake, too.
func (v *VirtualConns) Track(conn net.Conn) net.Conn {
	if local, err := netip.ParseAddrPort(conn.LocalAddr().String()); err != nil || local.Addr().Unmap() != v.address {
		return conn
	}
	v.mu.Lock()
	defer v.mu.Unlock()
	c := &virtualConn{Conn: conn, all: v, began: time.Now(), leaving: v.leaving}
	v.open[c] = struct{}{}
	return c
}

// Resume ends a drain. New connections are served as usual.
func (v *VirtualConns) Resume() {
	v.mu.Lock()
	defer v.mu.Unlock()
	if v.leaving.Err() != nil {
		v.leaving, v.leave = context.WithCancel(context.Background())
	}
}

// Drain ends endless requests, such as watches, and makes each connection end with its next answer.
// It closes idle connections, and returns true if none is left. It does not wait: call it until then,
// many times a second.
func (v *VirtualConns) Drain() bool {
	open, since := v.begin()
	for _, c := range open {
		c.closeIdle(since)
	}
	return len(open) == 0
}

// Close closes all connections, with their requests.
func (v *VirtualConns) Close() {
	open, _ := v.begin()
	for _, c := range open {
		_ = c.Close() // the client connects again
	}
}

// begin begins a drain if there is none. It returns the connections, and since when the drain has run.
func (v *VirtualConns) begin() ([]*virtualConn, time.Time) {
	v.mu.Lock()
	defer v.mu.Unlock()
	now := time.Now()
	if v.leaving.Err() == nil || now.Sub(v.stepped) >= drainPause {
		v.leave()
		v.since = now
	}
	v.stepped = now
	return slices.Collect(maps.Keys(v.open)), v.since
}

// virtualConn is one of [VirtualConns].
type virtualConn struct {
	net.Conn
	all     *VirtualConns
	began   time.Time
	leaving context.Context
	served  atomic.Pointer[connection] // nil until the server has it
}

// closeIdle closes the connection if it has been idle for long enough in a drain.
func (c *virtualConn) closeIdle(drain time.Time) {
	served := c.served.Load()
	if time.Since(drain) < drainIdle || time.Since(c.began) < drainNew && (served == nil || !served.used.Load()) {
		return
	}
	if served == nil {
		_ = c.Close() // it has not finished its handshake
		return
	}
	since := served.state.Load()
	if since > stateBusy && time.Since(time.Unix(0, since)) >= drainIdle && served.state.CompareAndSwap(since, stateClosed) {
		_ = served.Conn.Close() // it has no pending request
	}
}

// Close implements [net.Conn].
func (c *virtualConn) Close() error {
	c.all.mu.Lock()
	delete(c.all.open, c)
	c.all.mu.Unlock()
	return c.Conn.Close()
}

// CloseWrite closes the sending side, as a TCP connection does.
func (c *virtualConn) CloseWrite() error {
	if half, ok := c.Conn.(interface{ CloseWrite() error }); ok {
		return half.CloseWrite()
	}
	return errors.ErrUnsupported
}

// NetConn returns the connection itself.
func (c *virtualConn) NetConn() net.Conn { return c.Conn }

// withVirtual marks the context of a connection if that is one to a virtual address.
func withVirtual(ctx context.Context, c *connection) context.Context {
	for conn := c.Conn; ; {
		switch below := conn.(type) {
		case *virtualConn:
			below.served.Store(c)
			return web.WithLeaving(ctx, below.leaving)
		case interface{ NetConn() net.Conn }:
			conn = below.NetConn()
		default:
			return ctx
		}
	}
}

// draining applies a drain to the requests on connections to a virtual address.
func draining(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		leaving := web.Leaving(r.Context())
		if leaving != nil && leaving.Err() != nil {
			w.Header().Set("Connection", "close")
		}
		if leaving != nil && access.IsEndless(r) {
			ctx, cancel := context.WithCancel(r.Context())
			defer cancel()
			defer context.AfterFunc(leaving, cancel)()
			r = r.WithContext(ctx)
			w.Header().Set("Connection", "close") // the client comes back at once, and must not get here
		}
		next.ServeHTTP(w, r)
	})
}
