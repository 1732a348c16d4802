package rpc

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"sync"
	"time"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/quota"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/frame"
)

// ClientOptions are what [NewClient] needs. Dial and Address are required.
type ClientOptions struct {
	Dial        func(ctx context.Context, network, address string) (net.Conn, error)
	Address     string         // host:port of the process
	Map         protocol.MapID // that [Client.Serves] asks about
	Forward     bool           // the other side may pass calls on to the primary
	Conns       int            // at most; 0: 2
	Budget      *quota.Budget  // bounds the memory of answers; nil: nothing does
	DialTimeout time.Duration  // for a connection and its upgrade; 0: 2 s
	Pool        *Pool          // has the connections that maps share; nil: this client uses only its own
	// Authorization logs each new connection in, as [access.Authorization] returns it. It may be nil.
	Authorization func() string
}

// Client carries the calls of one map to one process. It never sends a call twice. Its methods may be
// called at the same time.
type Client struct {
	*link        // its own connections
	share *share // of the pool's connections; nil: there is no pool
}

// link is a few connections to one process. It makes them when they are needed, and again when they broke.
type link struct {
	options   ClientOptions
	exchanges sync.Pool // of *exchange that nobody refers to

	context context.Context // ends with close
	cancel  context.CancelFunc
	wait    sync.WaitGroup // connections and dials

	mu           sync.Mutex // guards the fields below
	slots        []slot
	closed       bool
	nextQuestion time.Time // not before
	apart        time.Time // until then, large calls have connections of their own; zero: none was silent
}

// slot is the place of one connection.
type slot struct {
	conn    *clientConn // nil: none, or one that takes no more requests
	dialing *dialing    // nil: nobody dials. There may be a conn that is silent
	failed  time.Time   // the last dial that failed
}

// dialing is a dial that requests may wait for.
type dialing struct {
	done chan struct{}
	err  error // to be read after done
}

// NewClient returns a client without connections.
func NewClient(o ClientOptions) *Client {
	c := &Client{link: newLink(o)}
	if o.Pool != nil {
		c.share = o.Pool.join(o)
	}
	return c
}

// Close ends every call of this client, and the connections that no other client uses. It waits
// until nothing is left of those.
func (c *Client) Close() {
	c.close()
	if c.share != nil {
		c.share.leave()
	}
}

// do carries a call to the other side and returns its answer. ctx bounds it until it
// returns, and the handler as well. The error wraps ErrNotSent or ErrLost, and the
// context's own error where that is the reason.
func (c *Client) do(ctx context.Context, q *call) (reply, error) {
	if c.share != nil && c.context.Err() == nil {
		res, err := c.share.carry(ctx, *q, c.context.Done())
		if !errors.Is(err, errNoRoom) {
			return res, err
		}
	}
	return c.carry(ctx, q)
}

func newLink(o ClientOptions) *link {
	if o.Conns <= 0 {
		o.Conns = defaultConns
	}
	if o.DialTimeout <= 0 {
		o.DialTimeout = defaultDial
	}
	l := &link{options: o, slots: make([]slot, o.Conns)}
	l.context, l.cancel = context.WithCancel(context.Background())
	return l
}

// close ends the connections and every call on them, and waits until nothing of them is left.
func (l *link) close() {
	l.mu.Lock()
	l.closed = true
	l.mu.Unlock()
	l.cancel()
	l.wait.Wait()
}

// call is what is requested of the other side.
type call struct {
	method  Method
	forward bool
	patient bool // the answer may take long
	size    int  // about the bytes of the message
	append  func(b []byte) []byte
	// left is closed when the call's client leaves the pool. It is nil on a client's own connections.
	left <-chan struct{}
}

// reply is an answer.
type reply struct {
	text   string
	memory quota.Memory // that was taken for it
}

// giveBack releases an answer and its memory.
func (l *link) giveBack(r *reply) {
	r.memory.Release()
	*r = reply{}
}

// carry is [Client.do] on these connections.
func (l *link) carry(ctx context.Context, q *call) (reply, error) {
	// A connection may end before a call has been put on it.
	for range len(l.slots) + 1 {
		conn, err := l.pick(ctx, q)
		if err != nil {
			return reply{}, l.notSent(err)
		}
		res, err := conn.do(ctx, q)
		if !errors.Is(err, errMoved) {
			return res, err
		}
	}
	return reply{}, l.notSent(errMoved)
}

func (l *link) notSent(err error) error {
	return fmt.Errorf("%w to %s: %w", ErrNotSent, l.options.Address, err)
}

// pick returns the connection with the fewest requests in flight, and sees to
// it that all are made once one does not suffice.
func (l *link) pick(ctx context.Context, q *call) (*clientConn, error) {
	for {
		conn, dialing, err := l.choose(ctx, q.size)
		if conn != nil || err != nil {
			return conn, err
		}
		select {
		case <-dialing.done:
			if dialing.err != nil {
				return nil, dialing.err
			}
		case <-ctx.Done():
			return nil, ctx.Err()
		case <-q.left:
			return nil, ErrClosed
		}
	}
}

// choose returns a connection for a call with so many bytes, or a dial to wait for.
func (l *link) choose(ctx context.Context, size int) (*clientConn, *dialing, error) {
	if err := ctx.Err(); err != nil {
		return nil, nil, err
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.closed {
		return nil, nil, ErrClosed
	}
	var best *clientConn
	var empty, dials *slot
	slots := l.slotsFor(size)
	for i := range slots {
		switch s := &slots[i]; {
		case s.conn != nil && !s.conn.over():
			if best == nil || s.conn.inFlight.Load() < best.inFlight.Load() {
				best = s.conn
			}
		case s.dialing != nil:
			dials = s
		default:
			empty = cmp.Or(empty, s)
		}
	}
	switch {
	case best == nil && dials == nil:
		dials = empty
		l.dial(empty)
	case best != nil && empty != nil && best.inFlight.Load() > 0 && time.Since(empty.failed) > redialAfter && time.Since(best.made) > moreAfter:
		l.dial(empty) // no call waits for it
	}
	if best != nil {
		return best, nil, nil
	}
	return nil, dials.dialing, nil
}

// dial makes a connection for the slot. mu is held.
func (l *link) dial(s *slot) {
	d := &dialing{done: make(chan struct{})}
	s.dialing = d
	pause := time.Until(s.failed.Add(dialPause))
	l.wait.Go(func() {
		conn, err := l.connect(pause)
		for _, old := range l.place(s, conn, err) {
			old.leave()
		}
		d.err = err
		close(d.done)
		if err == nil {
			conn.run()
			l.vacate(conn)
		}
	})
}

// connect makes a connection after a pause.
func (l *link) connect(pause time.Duration) (*clientConn, error) {
	if pause > 0 && wake.Sleep(l.context, pause) != nil {
		return nil, ErrClosed
	}
	ctx, cancel := context.WithTimeout(l.context, l.options.DialTimeout)
	defer cancel()
	authorization := ""
	if l.options.Authorization != nil {
		authorization = l.options.Authorization()
	}
	conn, in, err := frame.DialAs(ctx, l.options.Dial, authorization, l.options.Address, Path, Protocol)
	if err != nil {
		if l.context.Err() != nil {
			err = ErrClosed
		}
		return nil, fmt.Errorf("connect: %w", err)
	}
	made := &clientConn{client: l, made: time.Now(), conn: newConn(conn, in, l.context.Done()), exchanges: map[uint64]*exchange{}}
	made.doubt = func() { l.doubt(made) }
	return made, nil
}

// vacate takes a connection that takes no more requests out of its slot.
func (l *link) vacate(conn *clientConn) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for i := range l.slots {
		if l.slots[i].conn == conn {
			l.slots[i].conn = nil
		}
	}
}
