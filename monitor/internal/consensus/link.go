package consensus

import (
	"bufio"
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/transport/frame"
	"understudy.example/pkg/transport/httpx"
	"understudy.example/pkg/transport/wire"
)

const (
	// upgradeProtocol is the value of the Upgrade header.
	upgradeProtocol = "understudy-raft-2"
	// rpcTimeout bounds a dial, and an RPC round trip.
	rpcTimeout = 500 * time.Millisecond
	// maxIdleConns is the number of idle connections kept for each voter.
	maxIdleConns = 3
	// maxStalledConns is the connection limit for a monitor whose disk is stalled. Each RPC blocked on the disk pins
	// its connection and 256 KiB, while the sender times out and reconnects.
	maxStalledConns = 64
	// queryTo is the query parameter that carries the target voter's Raft ID.
	queryTo = "to"
)

// errLinkDisabled is returned by Dial while the link is disabled.
var errLinkDisabled = errors.New("this monitor cannot vote until it has verified its log with its peers")

// errLinkIsolated is returned by Dial while the link is isolated.
var errLinkIsolated = errors.New("this monitor has suspended Raft traffic because its disk is stalled")

// link carries Raft traffic over the monitors' HTTP port, so that Raft needs no separate port, encryption or
// authentication. Each connection starts as an HTTP upgrade. link implements [http.Handler] for the upgrade and
// [raft.StreamLayer] for Raft's network transport.
//
// Its invariant is that a message reaches only the voter it is addressed to, and only while that voter is allowed to
// vote. A plain TCP transport cannot guarantee this, because it delivers to whichever process is listening:
//   - A monitor that lost its disk has a new ID at its old address. If it responded on behalf of the old ID, it could
//     vote twice in a term that it has forgotten. Raft addresses therefore have the form ID@host:port, the upgrade
//     request carries the ID, and ServeHTTP rejects any ID but its own.
//   - A monitor running on a stale copy of its directory has the right ID but has also forgotten votes. Raft cannot be
//     paused, so the link acts as a gate: while disabled, it has no connections in either direction. It starts
//     disabled, and [Membership] enables it after verifying the log.
//
// An isolated link has no connections either. This second gate is for a leader whose disk is stalled; see
// [Membership.watchStalls].
//
// Recording a new address requires a leader, which cannot be elected if all monitors have moved. Dial therefore prefers
// the addresses discovered by Membership (setMovedAddrs) to those in the Raft configuration.
//
// Raft's goroutines call Dial and Accept. HTTP server goroutines call ServeHTTP, which hands each connection to Accept
// through incoming. mu is not held across a dial or an upgrade, so track rechecks the link's state under mu to ensure
// that no connection escapes setEnabled or Close.
type link struct {
	dial      func(ctx context.Context, network, address string) (net.Conn, error)
	self      raft.ServerID
	address   string // host:port at which peers reach this monitor
	incoming  chan net.Conn
	ctx       context.Context // canceled by Close
	cancel    context.CancelFunc
	isStalled func() bool // reports whether this monitor's disk is stalled
	isolated  atomic.Bool // written only under mu; read without it

	mu         sync.Mutex // guards the fields below
	enabled    bool
	movedAddrs map[raft.ServerID]string // current host:port of voters that have moved
	conns      map[*conn]struct{}       // all open connections
}

// newLink returns a link that is initially disabled.
func newLink(o Options, self raft.ServerID, stalled func() bool) *link {
	l := &link{
		dial: o.Dial, self: self, address: o.Address, isStalled: stalled,
		incoming: make(chan net.Conn), conns: map[*conn]struct{}{},
	}
	l.ctx, l.cancel = context.WithCancel(context.Background())
	return l
}

// newTransport returns a Raft transport that uses l. Closing the transport closes l.
func (l *link) newTransport(log hclog.Logger) *pacedTransport {
	return &pacedTransport{ctx: l.ctx, NetworkTransport: raft.NewNetworkTransportWithConfig(&raft.NetworkTransportConfig{
		Logger: log, Stream: l, MaxPool: maxIdleConns, Timeout: rpcTimeout,
	})}
}

// setEnabled enables or disables the link. Disabling it closes all connections, which stops this monitor from voting,
// campaigning or acknowledging entries.
func (l *link) setEnabled(enabled bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.enabled = enabled
	if !enabled {
		l.closeAll()
	}
}

// setIsolated sets whether the link is isolated, and reports whether that changed. Isolating the link closes all
// connections.
func (l *link) setIsolated(isolated bool) (changed bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	changed = l.isolated.Swap(isolated) != isolated
	if isolated {
		l.closeAll()
	}
	return changed
}

// isOpen reports whether this monitor may exchange messages with the other voters.
func (l *link) isOpen() bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.enabled && !l.isolated.Load() && l.ctx.Err() == nil
}

// setMovedAddrs sets the current host:port of voters that have moved, by ID. The caller must not modify the map afterwards.
func (l *link) setMovedAddrs(moved map[raft.ServerID]string) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.movedAddrs = moved
}

// Dial implements [raft.StreamLayer].
func (l *link) Dial(address raft.ServerAddress, timeout time.Duration) (net.Conn, error) {
	id, _, ok := strings.Cut(string(address), "@")
	if !ok {
		return nil, fmt.Errorf("voter address %q is not of the form ID@host:port", address)
	}
	l.mu.Lock()
	enabled, target := l.enabled, cmp.Or(l.movedAddrs[raft.ServerID(id)], hostPort(address))
	l.mu.Unlock()
	if !enabled {
		return nil, errLinkDisabled
	}
	if l.isolated.Load() {
		return nil, errLinkIsolated
	}
	ctx, cancel := context.WithTimeout(l.ctx, timeout)
	defer cancel()
	path := wire.PathRaft + "?" + queryTo + "=" + id
	c, reader, err := frame.Dial(ctx, l.dial, target, path, upgradeProtocol)
	if err != nil {
		return nil, fmt.Errorf("dial voter %s: %w", address, err)
	}
	return l.track(&conn{Conn: c, buffered: reader})
}

// ServeHTTP upgrades a peer's request and hands the connection to Raft.
func (l *link) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	l.mu.Lock()
	enabled, open := l.enabled, len(l.conns)
	l.mu.Unlock()
	switch to := r.URL.Query().Get(queryTo); {
	case !enabled || l.ctx.Err() != nil:
		httpx.WriteError(w, problem.Errorf(problem.NoLeader, "this monitor is starting or stopping"))
		return
	case l.isolated.Load():
		httpx.WriteError(w, problem.Errorf(problem.NoLeader, "%v", errLinkIsolated))
		return
	case open >= maxStalledConns && l.isStalled():
		httpx.WriteError(w, problem.Errorf(problem.Overloaded, "too many Raft RPCs are waiting for this monitor's stalled disk"))
		return
	case to != string(l.self):
		httpx.WriteError(w, problem.Errorf(problem.WrongCluster,
			"this monitor is %s, but the connection is addressed to %s", l.self, to))
		return
	}
	c, reader, err := frame.Accept(w, r, upgradeProtocol)
	if err != nil {
		return // frame.Accept has already responded.
	}
	tracked, err := l.track(&conn{Conn: c, buffered: reader})
	if err != nil {
		return
	}
	select {
	case l.incoming <- tracked:
	case <-l.ctx.Done():
		_ = tracked.Close() // Raft is no longer accepting connections.
	}
}

// Accept implements [net.Listener].
func (l *link) Accept() (net.Conn, error) {
	select {
	case c := <-l.incoming:
		return c, nil
	case <-l.ctx.Done():
		return nil, net.ErrClosed
	}
}

// track registers c so that closeAll can find it. If the link has been disabled, isolated or closed in the meantime, it
// closes c instead.
func (l *link) track(c *conn) (*conn, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.ctx.Err() != nil || !l.enabled || l.isolated.Load() {
		return nil, errors.Join(net.ErrClosed, c.Conn.Close())
	}
	c.link = l
	l.conns[c] = struct{}{}
	return c, nil
}

func (l *link) untrack(c *conn) {
	l.mu.Lock()
	defer l.mu.Unlock()
	delete(l.conns, c)
}

// Close implements [net.Listener]. It closes every connection.
func (l *link) Close() error {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.cancel()
	l.closeAll()
	return nil
}

// closeAll closes every connection. l.mu must be held.
func (l *link) closeAll() {
	for c := range l.conns {
		_ = c.Conn.Close()
	}
	clear(l.conns)
}

// Addr implements [net.Listener]. It returns this voter's address, ID@host:port.
func (l *link) Addr() net.Addr { return voterAddr(raftAddress(string(l.self), l.address)) }

// voterAddr is a voter's Raft address as a [net.Addr].
type voterAddr string

// Network implements [net.Addr].
func (voterAddr) Network() string { return "tcp" }

// String implements [net.Addr].
func (a voterAddr) String() string { return string(a) }

// raftAddress returns a voter's Raft address, ID@host:port.
func raftAddress(id, address string) raft.ServerAddress {
	return raft.ServerAddress(id + "@" + address)
}

// hostPort returns the host:port of a voter's Raft address.
func hostPort(a raft.ServerAddress) string {
	return string(a[strings.LastIndexByte(string(a), '@')+1:])
}

// conn is an upgraded connection. Read first drains any bytes that were buffered during the upgrade.
type conn struct {
	net.Conn
	link     *link
	buffered *bufio.Reader // nil once drained; used only by Read
}

// Read implements [net.Conn].
func (c *conn) Read(b []byte) (int, error) {
	if c.buffered != nil {
		if n := c.buffered.Buffered(); n > 0 {
			return c.buffered.Read(b[:min(n, len(b))])
		}
		c.buffered = nil // Release the buffer.
	}
	return c.Conn.Read(b)
}

// Close implements [net.Conn].
func (c *conn) Close() error {
	c.link.untrack(c)
	return c.Conn.Close()
}
