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
	"understudy.example/pkg/transport/web"
	"understudy.example/pkg/transport/wire"
)

const (
	// upgradeProtocol is the value of the Upgrade header.
	upgradeProtocol = "understudy-raft-1"
	// rpcTimeout bounds a connection attempt, and a message with its answer.
	rpcTimeout = 500 * time.Millisecond
	// maxIdleConns is the number of idle connections kept for each voter.
	maxIdleConns = 3
	// maxStalledConns is the number of connections at which a monitor with a stalled disk accepts no more. Each message
	// that waits for the disk keeps its connection and 256 KiB, while its sender gives up and connects again.
	maxStalledConns = 64
	// queryTo is the query parameter that has the Raft id of the intended voter.
	queryTo = "to"
)

// errLinkDisabled is the error of Dial while the link is disabled.
var errLinkDisabled = errors.New("this monitor cannot vote until it has verified its log with its peers")

// errLinkIsolated is the error of Dial while the link is silent.
var errLinkIsolated = errors.New("this monitor has suspended Raft traffic because its disk is stalled")

// link carries Raft's messages between monitors over their HTTP port, so that Raft needs no port, encryption or
// login of its own. Each connection starts as an HTTP upgrade. link implements [http.Handler] for the upgrade, and
// [raft.StreamLayer] for Raft's network transport.
//
// The invariant is that a message reaches only the voter for which it is meant, and only while that voter may vote.
// A plain TCP transport cannot ensure that, because it delivers to any process at the address:
//   - A monitor that lost its disk has a new id at the old address. If it answered for the old id, it could vote
//     twice in a term that it has forgotten. So a voter's Raft address has the form ID@host:port, the upgrade names
//     the id, and ServeHTTP refuses any id but its own.
//   - A monitor on an old copy of its directory has the right id, but has forgotten votes too. Raft cannot be
//     paused, so the link is the switch: while it is disabled, it has no connections in either direction. It starts
//     disabled, and [Membership] enables it after it has checked the log.
//
// A silent link has no connections either. That is a second switch, for a leader whose disk hangs: see
// [Membership.watchStalls].
//
// Raft can record a new address only through a leader, and cannot elect one if all monitors have moved. So Dial
// prefers the addresses that Membership has found (setMoved) to those in Raft's configuration.
//
// Raft's goroutines call Dial and Accept. The HTTP server's goroutines call ServeHTTP, which passes each connection
// to Accept through incoming. mu is not held during a dial or an upgrade. That is why track checks again, under mu,
// that the link is enabled: no connection can slip past setEnabled or Close.
type link struct {
	dial     func(ctx context.Context, network, address string) (net.Conn, error)
	self     raft.ServerID
	address  string // host:port under which the others reach this monitor
	incoming chan net.Conn
	ctx      context.Context // ends with Close
	cancel   context.CancelFunc
	stalled  func() bool // reports whether this monitor's disk is stalled
	isolated atomic.Bool // changes only under mu; readers need no lock

	mu      sync.Mutex // guards the fields below
	enabled bool
	moved   map[raft.ServerID]string // the current host:port of voters that have moved
	conns   map[*conn]struct{}       // all open connections
}

// newLink returns the link of a voter, disabled.
func newLink(o Options, self raft.ServerID, stalled func() bool) *link {
	l := &link{
		dial: o.Dial, self: self, address: o.Address, stalled: stalled,
		incoming: make(chan net.Conn), conns: map[*conn]struct{}{},
	}
	l.ctx, l.cancel = context.WithCancel(context.Background())
	return l
}

// newTransport returns Raft's transport over this link. Closing the transport closes the link.
func (l *link) newTransport(log hclog.Logger) *pacedTransport {
	return &pacedTransport{ctx: l.ctx, NetworkTransport: raft.NewNetworkTransportWithConfig(&raft.NetworkTransportConfig{
		Logger: log, Stream: l, MaxPool: maxIdleConns, Timeout: rpcTimeout,
	})}
}

// setEnabled enables or disables the link. Disabling closes all connections, so this monitor no longer votes, asks
// for votes, or acknowledges entries.
func (l *link) setEnabled(enabled bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.enabled = enabled
	if !enabled {
		l.closeAll()
	}
}

// setIsolated begins or ends a silence, and reports whether that is a change. Its beginning closes all connections.
func (l *link) setIsolated(isolated bool) (changed bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	changed = l.isolated.Swap(isolated) != isolated
	if isolated {
		l.closeAll()
	}
	return changed
}

// isOpen reports whether this monitor exchanges messages with the other voters.
func (l *link) isOpen() bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.enabled && !l.isolated.Load() && l.ctx.Err() == nil
}

// setMoved sets the current host:port, by id, of voters that have moved. The map must not be
// modified afterwards.
func (l *link) setMoved(moved map[raft.ServerID]string) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.moved = moved
}

// Dial implements [raft.StreamLayer].
func (l *link) Dial(address raft.ServerAddress, timeout time.Duration) (net.Conn, error) {
	id, _, ok := strings.Cut(string(address), "@")
	if !ok {
		return nil, fmt.Errorf("voter address %q is not of the form ID@host:port", address)
	}
	l.mu.Lock()
	enabled, target := l.enabled, cmp.Or(l.moved[raft.ServerID(id)], hostPort(address))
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

// ServeHTTP upgrades a request of another monitor, and passes the connection to Raft.
func (l *link) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	l.mu.Lock()
	enabled, open := l.enabled, len(l.conns)
	l.mu.Unlock()
	switch to := r.URL.Query().Get(queryTo); {
	case !enabled || l.ctx.Err() != nil:
		web.WriteError(w, problem.Errorf(problem.NoLeader, "this monitor is starting or stopping"))
		return
	case l.isolated.Load():
		web.WriteError(w, problem.Errorf(problem.NoLeader, "%v", errLinkIsolated))
		return
	case open >= maxStalledConns && l.stalled():
		web.WriteError(w, problem.Errorf(problem.Overloaded, "too many Raft RPCs are waiting for this monitor's stalled disk"))
		return
	case to != string(l.self):
		web.WriteError(w, problem.Errorf(problem.WrongCluster,
			"this monitor is %s, but the connection is addressed to %s", l.self, to))
		return
	}
	c, reader, err := frame.Accept(w, r, upgradeProtocol)
	if err != nil {
		return // frame.Accept has answered the request.
	}
	tracked, err := l.track(&conn{Conn: c, buffered: reader})
	if err != nil {
		return
	}
	select {
	case l.incoming <- tracked:
	case <-l.ctx.Done():
		_ = tracked.Close() // Raft accepts no more connections.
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

// track registers an open connection, so that closeAll finds it. If the link was disabled, silenced or closed
// meanwhile, it closes the connection instead.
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

// closeAll closes every connection. The caller holds l.mu.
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

// conn is an upgraded connection. Read first returns the bytes that arrived together with the
// upgrade.
type conn struct {
	net.Conn
	link     *link
	buffered *bufio.Reader // nil once it is drained; only Read uses it
}

// Read implements [net.Conn].
func (c *conn) Read(b []byte) (int, error) {
	if c.buffered != nil {
		if n := c.buffered.Buffered(); n > 0 {
			return c.buffered.Read(b[:min(n, len(b))])
		}
		c.buffered = nil // This frees the buffer.
	}
	return c.Conn.Read(b)
}

// Close implements [net.Conn].
func (c *conn) Close() error {
	c.link.untrack(c)
	return c.Conn.Close()
}
