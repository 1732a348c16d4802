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
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/transport/frame"
	"understudy.example/pkg/transport/web"
	"understudy.example/pkg/transport/wire"
)

const (
	// upgradeTo is the name in the Upgrade header.
	upgradeTo = "understudy-raft-1"
	// rpcTimeout bounds a connection attempt, and a message with its answer.
	rpcTimeout = 500 * time.Millisecond
	// idleConns is the number of idle connections kept for each voter.
	idleConns = 3
	// queryTo is the query parameter for the intended voter.
	queryTo = "to"
)

// errNoPart is returned while this voter is disabled.
var errNoPart = errors.New("this monitor does not vote yet: it first checks its log with the other monitors")

// link carries Raft's messages between monitors over their HTTP port. Each connection starts as an
// HTTP upgrade that names the intended voter. link implements [http.Handler] for that, and
// [raft.StreamLayer].
//
// A voter's address has the form ID@host:port. A monitor that lost its disk has a new id at the
// old address. It refuses connections for the old id: otherwise it could vote twice in a term
// that it has forgotten.
type link struct {
	dial     func(ctx context.Context, network, address string) (net.Conn, error)
	self     raft.ServerID
	address  string // host:port under which the others reach this monitor
	incoming chan net.Conn
	ctx      context.Context // ends with Close
	end      context.CancelFunc

	mu     sync.Mutex               // guards the fields below
	part   bool                     // this voter is enabled
	places map[raft.ServerID]string // current host:port of voters that have moved
	conns  map[*conn]struct{}       // open connections
}

// newLink returns the link of a voter. It carries nothing until [link.takePart] has been called.
func newLink(o Options, self raft.ServerID) *link {
	l := &link{dial: o.Dial, self: self, address: o.Address, incoming: make(chan net.Conn), conns: map[*conn]struct{}{}}
	l.ctx, l.end = context.WithCancel(context.Background())
	return l
}

// transport returns Raft's transport. Closing it closes the link.
func (l *link) transport(log hclog.Logger) *paced {
	return &paced{ctx: l.ctx, NetworkTransport: raft.NewNetworkTransportWithConfig(&raft.NetworkTransportConfig{
		Logger: log, Stream: l, MaxPool: idleConns, Timeout: rpcTimeout,
	})}
}

// takePart enables or disables this voter. A disabled voter neither votes, nor asks for votes,
// nor acknowledges entries.
func (l *link) takePart(part bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.part = part
	if !part {
		l.closeAll()
	}
}

// setPlaces sets the current host:port, by id, of voters that have moved. The map must not be
// modified afterwards.
func (l *link) setPlaces(places map[raft.ServerID]string) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.places = places
}

// Dial implements [raft.StreamLayer].
func (l *link) Dial(address raft.ServerAddress, timeout time.Duration) (net.Conn, error) {
	id, _, ok := strings.Cut(string(address), "@")
	if !ok {
		return nil, fmt.Errorf("voter address %q is not of the form ID@host:port", address)
	}
	l.mu.Lock()
	part, place := l.part, cmp.Or(l.places[raft.ServerID(id)], hostPort(address))
	l.mu.Unlock()
	if !part {
		return nil, errNoPart
	}
	ctx, cancel := context.WithTimeout(l.ctx, timeout)
	defer cancel()
	path := wire.PathRaft + "?" + queryTo + "=" + id
	c, reader, err := frame.Dial(ctx, l.dial, place, path, upgradeTo)
	if err != nil {
		return nil, fmt.Errorf("reach voter %s: %w", address, err)
	}
	return l.track(&conn{Conn: c, ahead: reader})
}

// ServeHTTP accepts an upgrade.
func (l *link) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	l.mu.Lock()
	part := l.part
	l.mu.Unlock()
	switch to := r.URL.Query().Get(queryTo); {
	case !part || l.ctx.Err() != nil:
		web.WriteError(w, problem.Errorf(problem.NoLeader, "this monitor is just starting or stopping"))
		return
	case to != string(l.self):
		web.WriteError(w, problem.Errorf(problem.WrongCluster, "this monitor is %s and the connection is meant for %s", l.self, to))
		return
	}
	c, reader, err := frame.Accept(w, r, upgradeTo)
	if err != nil {
		return // frame.Accept has answered the request
	}
	tracked, err := l.track(&conn{Conn: c, ahead: reader})
	if err != nil {
		return
	}
	select {
	case l.incoming <- tracked:
	case <-l.ctx.Done():
		_ = tracked.Close() // Raft accepts no more connections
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

// track registers an open connection, so that Close closes it.
func (l *link) track(c *conn) (*conn, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.ctx.Err() != nil || !l.part {
		return nil, errors.Join(net.ErrClosed, c.Conn.Close())
	}
	c.link = l
	l.conns[c] = struct{}{}
	return c, nil
}

func (l *link) forget(c *conn) {
	l.mu.Lock()
	defer l.mu.Unlock()
	delete(l.conns, c)
}

// Close implements [net.Listener]. It closes every connection.
func (l *link) Close() error {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.end()
	l.closeAll()
	return nil
}

// closeAll closes every connection. l.mu is held.
func (l *link) closeAll() {
	for c := range l.conns {
		_ = c.Conn.Close()
	}
	clear(l.conns)
}

// Addr implements [net.Listener]. It returns this voter's address, ID@host:port.
func (l *link) Addr() net.Addr { return voterAddr(raftAddress(string(l.self), l.address)) }

type voterAddr string

// Network implements [net.Addr].
func (voterAddr) Network() string { return "tcp" }

// String implements [net.Addr].
func (a voterAddr) String() string { return string(a) }

// raftAddress returns a voter's address, ID@host:port.
func raftAddress(id, address string) raft.ServerAddress {
	return raft.ServerAddress(id + "@" + address)
}

// hostPort returns the host:port of a voter's address.
func hostPort(a raft.ServerAddress) string {
	return string(a[strings.LastIndexByte(string(a), '@')+1:])
}

// conn is an upgraded connection. Read first returns the bytes that arrived together with the
// upgrade.
type conn struct {
	net.Conn
	link  *link
	ahead *bufio.Reader // nil once it is empty; only the reader uses it
}

// Read implements [net.Conn].
func (c *conn) Read(b []byte) (int, error) {
	if c.ahead != nil {
		if n := c.ahead.Buffered(); n > 0 {
			return c.ahead.Read(b[:min(n, len(b))])
		}
		c.ahead = nil // releases its buffer
	}
	return c.Conn.Read(b)
}

// Close implements [net.Conn].
func (c *conn) Close() error {
	c.link.forget(c)
	return c.Conn.Close()
}
