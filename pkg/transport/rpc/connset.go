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
	// redialDelay is the backoff between a failed dial and the slot's next dial. All calls made in the meantime share
	// that dial. Dials to a dead process fail so quickly that each map would otherwise make its own.
	redialDelay = 10 * time.Millisecond
	// extraConnDelay is the minimum age of a connection before another is added. Short-lived clients need only one.
	extraConnDelay = time.Second
	// extraRedialDelay is the backoff after a failed dial while another connection is working.
	extraRedialDelay = time.Second

	// replaceInterval is the minimum interval between attempts to replace an unresponsive connection.
	replaceInterval = time.Second
	// falseAlarmReplaceInterval applies instead of replaceInterval after the peer turned out to be merely slow.
	falseAlarmReplaceInterval = 10 * time.Second
	// recheckInterval is how long a server must keep rejecting CheckServing before its address is redialed. It is also the
	// minimum interval between such dials.
	recheckInterval = time.Second
	// separationPeriod is how long large and small calls use separate connections after a replacement.
	separationPeriod = time.Minute
	// maxSmallCall is the maximum size of a small call, in bytes. Including all headers, such a call fits in one packet
	// on any common network path.
	maxSmallCall = 1 << 10
)

// connSet manages a small, fixed number of connection slots for one process. It dials on demand, redials after
// failures, and assigns each call to the connection with the fewest calls in flight.
//
// A connection can stall while the server is healthy: a firewall may have dropped its state, or the network may be
// dropping one call's large packets, which blocks all calls behind it. Waiting for the keepalive timeout would delay
// those calls by 3 s, so the set dials a new connection as soon as a ping is overdue:
//
//   - If the dial fails, the old connection remains in use.
//   - If the old connection has received a frame in the meantime, the peer was merely slow, and the new connection is
//     closed.
//   - Otherwise, subsequent calls use the new connection. In-flight calls stay on the old one until it recovers or
//     closes, because retrying a large call immediately would stall the new connection too. For the same reason, large
//     and small calls use separate connections for the next minute.
//
// Each connection has a goroutine that dials it and then becomes its reader. The set's mutex is never held during a
// dial or together with a connection's mutex.
type connSet struct {
	options   ClientOptions
	freeCalls sync.Pool // of *clientCall

	ctx        context.Context // canceled by close
	cancel     context.CancelFunc
	goroutines sync.WaitGroup // one per dial and resulting connection

	mu               sync.Mutex // guards the fields below
	slots            []slot
	closed           bool
	replaceNotBefore time.Time // earliest next attempt to replace an unresponsive connection
	recheckNotBefore time.Time // earliest next dial by recheckAddress
	separateUntil    time.Time // when large and small calls stop being separated; zero if they never were
}

// slot holds a connection that accepts new calls. Draining connections do not occupy a slot.
type slot struct {
	conn     *clientConn  // may be nil
	dial     *pendingDial // may be nil; if conn is also set, the dial is for its replacement
	failedAt time.Time    // when the last dial failed
}

// pendingDial is an in-progress dial that calls can wait on.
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

// close closes all connections, failing their calls, and waits for their goroutines to exit.
func (c *connSet) close() {
	c.mu.Lock()
	c.closed = true
	c.mu.Unlock()
	c.cancel()
	c.goroutines.Wait()
}

// roundTrip sends a call on one of the connections and fills in spec.response. Every error wraps ErrNotSent or ErrLost,
// and also ctx.Err() if that was the cause.
func (c *connSet) roundTrip(ctx context.Context, spec *callSpec) error {
	// A connection may start draining just after it is chosen. Nothing has been sent in that case, so try another.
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

// quotaError returns the error for a response that exceeds the caller's quota. For a write, the quota error must not be
// wrapped, because it would look like a rejection by the server, which did execute the call.
func (c *connSet) quotaError(isWrite bool, rejection error) error {
	if isWrite {
		rejection = errors.New(rejection.Error())
	}
	return c.lostError(fmt.Errorf("%w: %w", ErrNoMemory, rejection))
}

// awaitConn returns a connection for a call, waiting for a dial if necessary.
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

// choose returns the least loaded connection for a call of size bytes or, if there is none, a dial to wait on. If even
// that connection is busy, it starts dialing another for later calls.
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
		case s.conn != nil && !s.conn.isClosed():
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
	case len(c.slots) == 1 || !c.isSizeSeparated():
		return c.slots
	case size > maxSmallCall:
		return c.slots[1:]
	}
	return c.slots[:1]
}

// isSizeSeparated reports whether the first slot is currently reserved for small calls. mu must be held.
func (c *connSet) isSizeSeparated() bool {
	return !c.separateUntil.IsZero() && time.Now().Before(c.separateUntil)
}

// startDial starts a goroutine that dials a connection for s and then serves it. mu must be held.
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

// connect sleeps for delay, then dials and upgrades a connection.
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
	socket, in, err := frame.DialAs(ctx, c.options.Dial, authorization, c.options.Address, c.options.upgradePath(), Protocol)
	if err != nil {
		if c.ctx.Err() != nil {
			err = ErrClosed
		}
		return nil, fmt.Errorf("connect: %w", err)
	}
	return newClientConn(c, socket, in), nil
}

// finishDial records the result of the dial for s and returns the connections to drain: the old ones if any is still
// unresponsive, or the new one if it is not needed.
func (c *connSet) finishDial(s *slot, conn *clientConn, err error) (retired []*clientConn) {
	c.mu.Lock()
	defer c.mu.Unlock()
	anyUnresponsive := slices.ContainsFunc(c.slots, func(s slot) bool { return s.conn != nil && s.conn.isUnresponsive() })
	s.dial = nil
	switch {
	case err != nil:
		s.failedAt = time.Now()
		return nil
	case anyUnresponsive:
		// On the first replacement, replace all connections, because an idle one is not pinged and may be broken too.
		replaceAll := !c.isSizeSeparated()
		c.separateUntil = time.Now().Add(separationPeriod)
		for i := range c.slots {
			old := c.slots[i].conn
			if old != nil && (replaceAll || old.isUnresponsive() || s == &c.slots[i]) {
				old.replaced.Store(true)
				retired = append(retired, old)
				c.slots[i].conn = nil
			}
		}
	case s.conn != nil && !s.conn.isClosed():
		c.replaceNotBefore = time.Now().Add(falseAlarmReplaceInterval)
		return []*clientConn{conn}
	}
	s.conn = conn
	return retired
}

// replaceUnresponsive starts dialing a replacement for an unresponsive connection. It does nothing if any dial is in
// progress or the last attempt was too recent.
func (c *connSet) replaceUnresponsive(conn *clientConn) {
	c.mu.Lock()
	defer c.mu.Unlock()
	var target *slot
	for i := range c.slots {
		s := &c.slots[i]
		if s.dial != nil {
			return
		}
		if s.conn == conn {
			target = s
		}
	}
	if target == nil || c.closed || time.Now().Before(c.replaceNotBefore) {
		return
	}
	c.replaceNotBefore = time.Now().Add(replaceInterval)
	c.startDial(target)
}

// recheckAddress redials the address and drains any connection whose remote IP address differs from that of the new
// connection.
//
// A host name can move to another machine, for example when containers swap addresses. A connection dialed from a stale
// DNS result then leads to the wrong process, and because that process is responsive, nothing else would close it.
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
		for _, conn := range c.misdirectedConns(socket.RemoteAddr()) {
			conn.drain()
		}
	})
}

// misdirectedConns returns the active connections whose remote address is not remote.
func (c *connSet) misdirectedConns(remote net.Addr) (conns []*clientConn) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, s := range c.slots {
		if s.conn != nil && s.conn.socket.RemoteAddr().String() != remote.String() {
			conns = append(conns, s.conn)
		}
	}
	return conns
}

// vacate removes conn from its slot, if it still occupies one.
func (c *connSet) vacate(conn *clientConn) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for i := range c.slots {
		if c.slots[i].conn == conn {
			c.slots[i].conn = nil
		}
	}
}

// newCall returns an empty clientCall, reusing the channel and buffer of a recycled call if possible.
func (c *connSet) newCall() *clientCall {
	call, ok := c.freeCalls.Get().(*clientCall)
	if !ok {
		return &clientCall{outcome: make(chan error, 1)}
	}
	*call = clientCall{outcome: call.outcome, frame: call.frame}
	return call
}

// recycle makes call available for reuse by newCall. No other goroutine may still reference it.
func (c *connSet) recycle(call *clientCall) {
	call.text.Reset()
	call.body, call.response = nil, nil
	if cap(call.frame) <= 2*maxInlineCall {
		c.freeCalls.Put(call)
	}
}
