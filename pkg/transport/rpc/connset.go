package rpc

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"sync"
	"time"

	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/frame"
)

const (
	// redialDelay is the least time from a failed dial to the next one of the same slot. All calls of that time wait
	// for the same dial. A dead process refuses so quickly that each map would otherwise dial it by itself.
	redialDelay = 10 * time.Millisecond
	// extraConnDelay is how old a connection must be before another one is added. One is enough for a short use.
	extraConnDelay = time.Second
	// extraRedialDelay is the least time from a failed dial to the next one while another connection works.
	extraRedialDelay = time.Second

	// replaceInterval is the least time between two attempts to replace a silent connection.
	replaceInterval = time.Second
	// needlessReplaceInterval is used instead after an attempt which showed that the peer was only slow.
	needlessReplaceInterval = 10 * time.Second
	// recheckInterval is how long a server must refuse to serve before its address is dialed again, and the least time
	// between two such dials.
	recheckInterval = time.Second
	// separationPeriod is how long large and small calls use different connections after one was replaced.
	separationPeriod = time.Minute
	// maxSmallCall is the size in bytes up to which a call is small. With all headers it fits into one packet on any
	// usual network path.
	maxSmallCall = 1 << 10
)

// connSet is a few connections to one process, each in a slot. It dials them when they are needed, and again after they
// have failed. A call goes to the connection with the fewest calls in flight.
//
// A connection can fall silent although the server is alive. A firewall may have forgotten it. Or the network may drop
// the large packets of one call, which then holds up all calls behind it. Waiting for the keeper to end the connection
// would stall them for 3 s. So as soon as a ping is unanswered, the set dials a new connection:
//
//   - If the dial fails, the old connection stays in use.
//   - If the old connection has received a frame meanwhile, the peer was only slow. The new connection is closed.
//   - Otherwise further calls use the new connection. The calls in flight stay on the old one, until it recovers or
//     ends: sent again at once, a large one would stall the new connection, too. For the same reason, large and small
//     calls use different connections for the next minute.
//
// Each connection has a goroutine that dials it and then becomes its reader. The set's mutex is never held together
// with the mutex of a connection, nor during a dial.
type connSet struct {
	options   ClientOptions
	freeCalls sync.Pool // of *clientCall

	ctx        context.Context // cancelled by close
	cancel     context.CancelFunc
	goroutines sync.WaitGroup // one for each dial and its connection

	mu               sync.Mutex // guards the fields below
	slots            []slot
	closed           bool
	replaceNotBefore time.Time // the earliest time for the next attempt to replace a silent connection
	recheckNotBefore time.Time // the earliest time for the next dial of recheckAddress
	separateUntil    time.Time // the end of the separation of large and small calls; zero if there never was one
}

// slot holds one connection that takes new calls. A connection that only finishes its calls is in no slot.
type slot struct {
	conn     *clientConn  // nil if there is none
	dial     *pendingDial // nil if there is none; if conn is set too, the dial is to replace it
	failedAt time.Time    // when the last dial failed
}

// pendingDial is a dial that calls can wait for.
type pendingDial struct {
	done chan struct{}
	err  error // valid once done is closed
}

func newConnSet(o ClientOptions) *connSet {
	if o.Conns <= 0 {
		o.Conns = defaultConns
	}
	if o.DialTimeout <= 0 {
		o.DialTimeout = defaultDialTimeout
	}
	c := &connSet{options: o, slots: make([]slot, o.Conns)}
	c.ctx, c.cancel = context.WithCancel(context.Background())
	return c
}

// close ends the connections and all calls on them, and waits for their goroutines.
func (c *connSet) close() {
	c.mu.Lock()
	c.closed = true
	c.mu.Unlock()
	c.cancel()
	c.goroutines.Wait()
}

// roundTrip sends a call on one of the connections, and fills in spec.answer. Every error wraps ErrNotSent or ErrLost,
// and also the error of ctx if that was the cause.
func (c *connSet) roundTrip(ctx context.Context, spec *callSpec) error {
	// A connection may stop taking calls just after it was chosen. Nothing was sent then, so another one is tried.
	for range len(c.slots) + 1 {
		conn, err := c.awaitConn(ctx, spec)
		if err != nil {
			return c.notSentError(err)
		}
		if err := conn.roundTrip(ctx, spec); !errors.Is(err, errDraining) {
			return err
		}
	}
	return c.notSentError(errDraining)
}

func (c *connSet) notSentError(cause error) error {
	return fmt.Errorf("%w to %s: %w", ErrNotSent, c.options.Address, cause)
}

func (c *connSet) lostError(cause error) error {
	return fmt.Errorf("%w from %s: %w", ErrLost, c.options.Address, cause)
}

// quotaError returns the error for an answer that the caller's account has refused. After a write, the refusal must not
// stay wrapped: it would look like one by the server, which has executed the call.
func (c *connSet) quotaError(writes bool, rejection error) error {
	if writes {
		rejection = errors.New(rejection.Error())
	}
	return c.lostError(fmt.Errorf("%w: %w", ErrNoMemory, rejection))
}

// awaitConn returns a connection for a call. If there is none, it waits for a dial.
func (c *connSet) awaitConn(ctx context.Context, spec *callSpec) (*clientConn, error) {
	for {
		conn, dial, err := c.choose(ctx, spec.size)
		if conn != nil || err != nil {
			return conn, err
		}
		select {
		case <-dial.done:
			if dial.err != nil {
				return nil, dial.err
			}
		case <-ctx.Done():
			return nil, ctx.Err()
		case <-spec.clientClosed:
			return nil, ErrClosed
		}
	}
}

// choose returns the least busy connection for a call of size bytes, or else a dial to wait for. If even that
// connection is busy, choose starts to dial another one for later calls.
func (c *connSet) choose(ctx context.Context, size int) (*clientConn, *pendingDial, error) {
	if err := ctx.Err(); err != nil {
		return nil, nil, err
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.closed {
		return nil, nil, ErrClosed
	}
	var best *clientConn
	var empty, dialing *slot
	slots := c.slotsFor(size)
	for i := range slots {
		switch s := &slots[i]; {
		case s.conn != nil && !s.conn.hasEnded():
			if best == nil || s.conn.inFlight.Load() < best.inFlight.Load() {
				best = s.conn
			}
		case s.dial != nil:
			dialing = s
		default:
			empty = cmp.Or(empty, s)
		}
	}
	if best == nil {
		if dialing == nil {
			dialing = empty
			c.startDial(dialing)
		}
		return nil, dialing.dial, nil
	}
	if empty != nil && best.inFlight.Load() > 0 &&
		time.Since(empty.failedAt) > extraRedialDelay && time.Since(best.createdAt) > extraConnDelay {
		c.startDial(empty)
	}
	return best, nil, nil
}

// slotsFor returns the slots that a call of size bytes may use. mu must be held.
func (c *connSet) slotsFor(size int) []slot {
	switch {
	case len(c.slots) == 1 || !c.separatesBySize():
		return c.slots
	case size > maxSmallCall:
		return c.slots[1:]
	}
	return c.slots[:1]
}

// separatesBySize reports whether the first slot is reserved for small calls now. mu must be held.
func (c *connSet) separatesBySize() bool {
	return !c.separateUntil.IsZero() && time.Now().Before(c.separateUntil)
}

// startDial starts the goroutine that dials a connection for s, and then runs it. mu must be held.
func (c *connSet) startDial(s *slot) {
	dial := &pendingDial{done: make(chan struct{})}
	s.dial = dial
	delay := time.Until(s.failedAt.Add(redialDelay))
	c.goroutines.Go(func() {
		conn, err := c.connect(delay)
		for _, retired := range c.finishDial(s, conn, err) {
			retired.drain()
		}
		dial.err = err
		close(dial.done)
		if err == nil {
			conn.run()
			c.vacate(conn)
		}
	})
}

// connect waits for delay, and then dials and upgrades a connection.
func (c *connSet) connect(delay time.Duration) (*clientConn, error) {
	if delay > 0 && wake.Sleep(c.ctx, delay) != nil {
		return nil, ErrClosed
	}
	ctx, cancel := context.WithTimeout(c.ctx, c.options.DialTimeout)
	defer cancel()
	authorization := ""
	if c.options.Authorization != nil {
		authorization = c.options.Authorization()
	}
	socket, in, err := frame.DialAs(ctx, c.options.Dial, authorization, c.options.Address, Path, Protocol)
	if err != nil {
		if c.ctx.Err() != nil {
			err = ErrClosed
		}
		return nil, fmt.Errorf("connect: %w", err)
	}
	return newClientConn(c, socket, in), nil
}

// finishDial records the result of the dial for s. It returns the connections that must take no more calls. These are
// the old ones if one of them is still silent, or the new one if it is not needed.
func (c *connSet) finishDial(s *slot, conn *clientConn, err error) (retired []*clientConn) {
	c.mu.Lock()
	defer c.mu.Unlock()
	anySilent := slices.ContainsFunc(c.slots, func(s slot) bool { return s.conn != nil && s.conn.isSilent() })
	s.dial = nil
	switch {
	case err != nil:
		s.failedAt = time.Now()
		return nil
	case anySilent:
		// The first time, all connections are replaced: an idle one may be broken too, and has not been pinged.
		replaceAll := !c.separatesBySize()
		c.separateUntil = time.Now().Add(separationPeriod)
		for i := range c.slots {
			old := c.slots[i].conn
			if old != nil && (replaceAll || old.isSilent() || s == &c.slots[i]) {
				old.replaced.Store(true)
				retired = append(retired, old)
				c.slots[i].conn = nil
			}
		}
	case s.conn != nil && !s.conn.hasEnded():
		c.replaceNotBefore = time.Now().Add(needlessReplaceInterval)
		return []*clientConn{conn}
	}
	s.conn = conn
	return retired
}

// replaceSilent starts to dial a replacement for a silent connection. It does nothing if any dial is in progress, or
// if the last attempt was too recent.
func (c *connSet) replaceSilent(silent *clientConn) {
	c.mu.Lock()
	defer c.mu.Unlock()
	var silentSlot *slot
	for i := range c.slots {
		s := &c.slots[i]
		if s.dial != nil {
			return
		}
		if s.conn == silent {
			silentSlot = s
		}
	}
	if silentSlot == nil || c.closed || time.Now().Before(c.replaceNotBefore) {
		return
	}
	c.replaceNotBefore = time.Now().Add(replaceInterval)
	c.startDial(silentSlot)
}

// recheckAddress dials once more, and drains the connections that lead to another IP address than the new one.
//
// A name can move to another machine, as when containers swap their addresses. A connection that was dialed with the
// old answer of the resolver then leads to the wrong process. That process answers, so nothing else would end the
// connection.
func (c *connSet) recheckAddress() {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.closed || time.Now().Before(c.recheckNotBefore) {
		return
	}
	c.recheckNotBefore = time.Now().Add(recheckInterval)
	c.goroutines.Go(func() {
		ctx, cancel := context.WithTimeout(c.ctx, c.options.DialTimeout)
		defer cancel()
		socket, err := c.options.Dial(ctx, "tcp", c.options.Address)
		if err != nil {
			return
		}
		defer socket.Close()
		for _, conn := range c.connsNotTo(socket.RemoteAddr()) {
			conn.drain()
		}
	})
}

// connsNotTo returns the connections in slots whose other end is not at an address.
func (c *connSet) connsNotTo(remote net.Addr) (conns []*clientConn) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, s := range c.slots {
		if s.conn != nil && s.conn.socket.RemoteAddr().String() != remote.String() {
			conns = append(conns, s.conn)
		}
	}
	return conns
}

// vacate removes a connection from its slot, if it is still in one.
func (c *connSet) vacate(conn *clientConn) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for i := range c.slots {
		if c.slots[i].conn == conn {
			c.slots[i].conn = nil
		}
	}
}

// newCall returns an empty clientCall. It reuses the channel and the buffer of an earlier one if it can.
func (c *connSet) newCall() *clientCall {
	call, ok := c.freeCalls.Get().(*clientCall)
	if !ok {
		return &clientCall{outcome: make(chan error, 1)}
	}
	*call = clientCall{outcome: call.outcome, frame: call.frame}
	return call
}

// recycle keeps a call for newCall. No other goroutine may refer to the call any more.
func (c *connSet) recycle(call *clientCall) {
	call.text.Reset()
	call.body, call.response = nil, nil
	if cap(call.frame) <= 2*maxInlineCall {
		c.freeCalls.Put(call)
	}
}
