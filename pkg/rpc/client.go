package rpc

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"sync"
	"time"

	"understudy.example/pkg/frame"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/web"
)

// ClientOptions are what [NewClient] needs. Dial and Address are required.
type ClientOptions struct {
	Dial        func(ctx context.Context, network, address string) (net.Conn, error)
	Address     string         // host:port of the process
	Map         protocol.MapID // that [Client.Serves] asks about
	Forward     bool           // the other side may pass calls on to the primary
	Conns       int            // at most; 0: 2
	Budget      *web.Budget    // bounds the memory of answers; nil: nothing does
	DialTimeout time.Duration  // for a connection and its upgrade; 0: 2 s
	Questions   *Questions     // of all clients of this process; nil: of this one alone
	// Authorization logs each new connection in, as [access.Authorization] returns it. It may be nil.
	Authorization func() string
}

// Client carries calls to one process on a few connections, which it makes when they are
// needed and makes anew when they broke. It never sends a call twice. Its methods may be
// called at the same time.
type Client struct {
	options   ClientOptions
	exchanges sync.Pool // of *exchange that nobody refers to

	context context.Context // ends with Close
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
	asks bool  // it is a question: see [Questions]
}

// NewClient returns a client without connections.
func NewClient(o ClientOptions) *Client {
	if o.Conns <= 0 {
		o.Conns = defaultConns
	}
	if o.DialTimeout <= 0 {
		o.DialTimeout = defaultDial
	}
	if o.Questions == nil {
		o.Questions = new(Questions)
	}
	c := &Client{options: o, slots: make([]slot, o.Conns)}
	c.context, c.cancel = context.WithCancel(context.Background())
	return c
}

// Close ends the connections and every request in flight, and waits until
// nothing of them is left.
func (c *Client) Close() {
	c.mu.Lock()
	c.closed = true
	c.mu.Unlock()
	c.cancel()
	c.wait.Wait()
}

// call is what is requested of the other side.
type call struct {
	method  Method
	forward bool
	patient bool // the answer may take long
	size    int  // about the bytes of the message
	append  func(b []byte) []byte
}

// reply is an answer.
type reply struct {
	text   string
	memory web.Memory // that was taken for it
}

// giveBack releases an answer and its memory.
func (c *Client) giveBack(r *reply) {
	r.memory.GiveBack()
	*r = reply{}
}

// do carries a call to the other side and returns its answer. ctx bounds it until it
// returns, and the handler as well. The error wraps ErrNotSent or ErrLost, and the
// context's own error where that is the reason.
func (c *Client) do(ctx context.Context, q *call) (reply, error) {
	// A connection may end before a call has been put on it.
	for range len(c.slots) + 1 {
		conn, err := c.pick(ctx, q.size)
		if err != nil {
			return reply{}, c.notSent(err)
		}
		res, err := conn.do(ctx, q)
		if !errors.Is(err, errMoved) {
			return res, err
		}
	}
	return reply{}, c.notSent(errMoved)
}

func (c *Client) notSent(err error) error {
	return fmt.Errorf("%w to %s: %w", ErrNotSent, c.options.Address, err)
}

// pick returns the connection with the fewest requests in flight, and sees to
// it that all are made once one does not suffice.
func (c *Client) pick(ctx context.Context, size int) (*clientConn, error) {
	for {
		conn, dialing, err := c.choose(ctx, size)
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
		}
	}
}

// choose returns a connection for a call with so many bytes, or a dial to wait for.
func (c *Client) choose(ctx context.Context, size int) (*clientConn, *dialing, error) {
	if err := ctx.Err(); err != nil {
		return nil, nil, err
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.closed {
		return nil, nil, ErrClosed
	}
	var best *clientConn
	var empty, dials *slot
	slots := c.slotsFor(size)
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
		c.dial(empty)
	case best != nil && empty != nil && best.inFlight.Load() > 0 && time.Since(empty.failed) > redialAfter && time.Since(best.made) > moreAfter:
		c.dial(empty) // nobody waits for it
	}
	if best != nil {
		return best, nil, nil
	}
	return nil, dials.dialing, nil
}

// dial makes a connection for the slot. mu is held.
func (c *Client) dial(s *slot) {
	d := &dialing{done: make(chan struct{})}
	s.dialing = d
	c.wait.Go(func() {
		conn, err := c.connect()
		for _, old := range c.place(s, conn, err) {
			old.leave()
		}
		d.err = err
		close(d.done)
		if err == nil {
			conn.run()
			c.vacate(conn)
		}
	})
}

func (c *Client) connect() (*clientConn, error) {
	ctx, cancel := context.WithTimeout(c.context, c.options.DialTimeout)
	defer cancel()
	authorization := ""
	if c.options.Authorization != nil {
		authorization = c.options.Authorization()
	}
	conn, in, err := frame.DialAs(ctx, c.options.Dial, authorization, c.options.Address, Path, Protocol)
	if err != nil {
		if c.context.Err() != nil {
			err = ErrClosed
		}
		return nil, fmt.Errorf("connect: %w", err)
	}
	made := &clientConn{client: c, made: time.Now(), conn: newConn(conn, in, c.context.Done()), exchanges: map[uint64]*exchange{}}
	made.doubt = func() { c.doubt(made) }
	return made, nil
}

// vacate takes a connection that takes no more requests out of its slot.
func (c *Client) vacate(conn *clientConn) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for i := range c.slots {
		if c.slots[i].conn == conn {
			c.slots[i].conn = nil
		}
	}
}
