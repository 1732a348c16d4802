package rpc

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/frame"
)

// One request may hold up all others on its connection: its packets are lost because they are too
// large for the way, or a firewall has forgotten the connection. So a client whose peer answers no
// ping asks on a new connection. If that is answered, all further requests go there. What is under
// way stays on the old one: sent again at once, it would hold up the new one, too. For a while, large
// calls and small ones then have connections of their own.

const (
	// questionPause is the least time between two questions on new connections.
	questionPause = time.Second
	// needlessPause is the same after a question about a peer that was only slow.
	needlessPause = 10 * time.Second
	// apartFor is how long large calls are kept apart from small ones after a connection was silent.
	apartFor = time.Minute
	// smallCall is the most bytes of a small call. With what belongs to it, it fits into one packet on
	// any usual path.
	smallCall = 1 << 10
)

// doubt asks the peer of a silent connection on a new one, unless a new one is being made.
func (l *link) doubt(silent *clientConn) {
	l.mu.Lock()
	defer l.mu.Unlock()
	var place *slot
	for i := range l.slots {
		s := &l.slots[i]
		if s.dialing != nil {
			return
		}
		if s.conn == silent {
			place = s
		}
	}
	if place == nil || l.closed || time.Now().Before(l.nextQuestion) {
		return
	}
	l.nextQuestion = time.Now().Add(questionPause)
	l.dial(place)
}

func (l *link) isApart() bool { return !l.apart.IsZero() && time.Now().Before(l.apart) }

// slotsFor returns the places of the connections for a call with so many bytes. mu is held.
func (l *link) slotsFor(size int) []slot {
	switch {
	case len(l.slots) == 1 || !l.isApart():
		return l.slots
	case size > smallCall:
		return l.slots[1:]
	}
	return l.slots[:1]
}

// place takes in the outcome of a dial. It returns the connections that are to begin no more calls.
func (l *link) place(s *slot, conn *clientConn, err error) (leaving []*clientConn) {
	l.mu.Lock()
	defer l.mu.Unlock()
	silent := slices.ContainsFunc(l.slots, func(s slot) bool { return s.conn != nil && s.conn.isSilent() })
	s.dialing = nil
	switch {
	case err != nil:
		s.failed = time.Now()
		return nil
	case silent:
		known := l.isApart() // else those that are idle may be silent, too
		l.apart = time.Now().Add(apartFor)
		for i := range l.slots {
			if old := l.slots[i].conn; old != nil && (!known || old.isSilent() || s == &l.slots[i]) {
				old.passed.Store(true)
				leaving = append(leaving, old)
				l.slots[i].conn = nil
			}
		}
	case s.conn != nil && !s.conn.over():
		l.nextQuestion = time.Now().Add(needlessPause)
		return []*clientConn{conn}
	}
	s.conn = conn
	return leaving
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
