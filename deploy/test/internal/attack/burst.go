package attack

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"understudy.example/pkg/sys/quota"
)

// burst is a batch of calls of one kind.
type burst struct {
	name string
	kind kind
	mode sendMode
	// weight is the bytes that each call should make the server retain. The burst has enough calls to overflow the
	// memory pool. If weight is 0, the number of calls depends on the resource.
	weight int64
}

// sendMode specifies how a call is made.
type sendMode uint8

const (
	complete   sendMode = iota // send the call and read the response
	unfinished                 // never send the last byte
	unread                     // never read the response
)

func burstsFor(r Resource) []burst {
	return map[Resource][]burst{
		Connections: {{"idle connections", plain, complete, 0}, {"busy connections", waiting, complete, 0}},
		SmallCalls:  {{"unfinished calls", small, unfinished, smallBytes}, {"waiting calls", waiting, complete, 0}},
		LargeCalls:  {{"unfinished calls", large, unfinished, largeBytes}, {"calls that grow", expanding, complete, 0}},
		UnreadResponses: {
			{"short responses", shortResponse, unread, shortBytes},
			{"long responses", longResponse, unread, largeBytes},
			{"events", events, unread, largeBytes},
		},
		CostlyWork: {{"costly calls", costly, complete, 0}},
	}[r]
}

const (
	// fewConnections is the number of connections that a burst uses with a multiplexed protocol.
	fewConnections = 8
	// expandingSizes is the number of expanding calls. Each is half the size of the previous one.
	expandingSizes = 5
	// probeInterval is the interval between neighbour probes.
	probeInterval = 200 * time.Millisecond
	// arrivalTimeout bounds the time for a burst to take effect, and for its trial call.
	arrivalTimeout = time.Minute
)

// Report holds a burst's counters.
type Report struct {
	Burst  string
	Dialed int // connections
	Closed int // connections refused or closed by the server
	Sent   int // calls
	Served int // successful responses read
	// Rejected counts the error responses read, including those to upgrade requests.
	Rejected  int
	Rejection string // the first rejection
	// Overwrites reports whether the value is overwritten between calls; see [Setup].
	Overwrites bool
}

// flood sends one burst.
//
// A test of a defense can easily pass vacuously, because a wrong path, a malformed message or a failed login attacks
// nothing. A flood therefore checks itself twice. It first makes a minimal trial call, which the server must serve, or
// deny if the caller is not authorized. It then runs until it has taken effect; see [flood.isEffective].
type flood struct {
	cell       Cell
	setup      Setup
	burst      burst
	parameters parameters
	password   string
	pool       quota.Amounts // the pool that the caller draws from

	connections, callsPerConn int         // set by run
	overwriter                *overwriter // set by run; nil unless the burst overwrites

	mu     sync.Mutex // guards counts
	counts Report
}

func newFlood(c Cell, s Setup, b burst, since int64) *flood {
	f := &flood{
		cell: c, setup: s, burst: b, pool: s.Limits.Clients, counts: Report{Burst: b.name},
		password:   map[Caller]string{Reader: s.Reader, Writer: s.Writer}[c.Caller],
		parameters: parameters{anonymous: c.IsAnonymous(), writer: c.Caller == Writer, forward: s.Forward, since: since},
	}
	if c.IsAnonymous() {
		f.pool = s.Limits.Anonymous
	}
	return f
}

// plan returns the size of the burst. It requests 25% more calls and bytes than the whole pool contains. Because
// handshakes dominate the test's run time, it opens only slightly more connections than the caller's limit, and very
// few if the call is denied anyway.
func (f *flood) plan(denied bool) (connections, callsPerConn int) {
	exceed := func(r quota.Resource) int64 { return f.pool[r] + f.pool[r]/4 }
	b, protocol := f.burst, f.cell.Protocol
	calls, maxConns := exceed(quota.Calls), f.allowedConnections()*9/8
	switch {
	case f.cell.Resource == Connections:
		return int(maxConns), 1
	case denied:
		return fewConnections, 1
	case b.kind == expanding:
		calls = expandingSizes
	case b.kind == costly:
		calls = int64(fewConnections + f.setup.Keys/50)
	case b.weight == largeBytes:
		calls = max(exceed(quota.Bytes)/b.weight, 4*fewConnections)
	case b.weight > 0:
		calls = max(exceed(quota.Bytes)/b.weight, calls)
	}
	conns := min(calls, maxConns)
	switch {
	case protocol.singleStream && (b.mode == unfinished || (b.mode == unread && f.setup.VirtualTime)):
		calls = conns
	case protocol.multiplexed:
		conns = min(calls, fewConnections)
	case b.kind != shortResponse || protocol.preAuth: // Only short responses complete and allow more calls.
		calls = conns
	}
	return int(conns), int(calls / conns)
}

// allowedConnections returns the attacker's combined limit for anonymous and authenticated connections.
func (f *flood) allowedConnections() int64 {
	allowed := f.setup.Limits.Anonymous[quota.Connections]
	if !f.cell.IsAnonymous() {
		allowed += Share(f.setup.Limits.Clients)[quota.Connections]
	}
	return allowed
}

// run sends the burst and probes as the neighbour until the burst has taken effect and its counters are stable. Costly
// calls run for a fixed time instead.
func (f *flood) run(ctx context.Context) error {
	denied, err := f.trialCall(ctx)
	if err != nil {
		return fmt.Errorf("attack had no effect: its trial call: %w", err)
	}
	f.connections, f.callsPerConn = f.plan(denied)
	var wg sync.WaitGroup
	defer wg.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	n := newNeighbour(ctx, f.setup, f.cell.Protocol)
	defer n.close()
	if err := n.probe(); err != nil {
		return fmt.Errorf("before the attack, the neighbour is not served: %w", err)
	}
	if f.shouldOverwrite() {
		f.counts.Overwrites = true
		if f.overwriter, err = newOverwriter(ctx, f.setup); err != nil {
			return err
		}
	}
	wg.Go(func() { f.launch(ctx, &wg) })
	for start, before := time.Now(), f.report(); ; {
		sleep(ctx, probeInterval)
		if err := n.probe(); err != nil {
			return fmt.Errorf("the neighbour is not served: %w; the attack: %+v", err, f.report())
		}
		now, timedOut := f.report(), time.Since(start) > arrivalTimeout
		done := now == before
		if f.burst.kind == costly {
			done = time.Since(start) >= f.setup.WorkTime
		}
		switch {
		case f.isEffective(now) && (done || timedOut):
			return f.checkPeak(now)
		case timedOut:
			return fmt.Errorf("attack had no effect: %+v", now)
		}
		before = now
	}
}

// trialCall makes the trial call. It retries, because the server may still be releasing the previous burst's resources.
func (f *flood) trialCall(ctx context.Context) (denied bool, _ error) {
	ctx, cancel := context.WithTimeout(ctx, arrivalTimeout)
	defer cancel()
	p := f.parameters
	p.trial = true
	m := f.cell.Protocol.message(f.burst.kind, p)
	unauthorized := p.anonymous || (m.writes && !p.writer)
	var first error // The last error may be just the deadline.
	for {
		c, err := f.cell.Protocol.connect(ctx, f.setup.From(1), f.setup.Target, f.password)
		if err == nil {
			_, err = exchange(c, m)
		}
		if err == nil || (unauthorized && isDenial(err)) {
			return err != nil && !m.public, nil
		}
		first = cmp.Or(first, err)
		sleep(ctx, time.Second)
		if ctx.Err() != nil {
			return false, first
		}
	}
}

// isEffective reports whether the burst has put the server under pressure: the server has accepted all of it or a
// substantial part of the caller's share, or has rejected calls. A server may respond to an anonymous client or a large
// call by closing the connection. In other cases, that more likely indicates a bug in the attack.
func (f *flood) isEffective(r Report) bool {
	sent := int64(r.Sent)
	switch {
	case r.Dialed < f.connections:
		return false
	case f.burst.kind == expanding: // Only a response proves that a call was decoded.
		return r.Served+r.Rejected+r.Closed >= f.connections
	case f.burst.kind == costly && !f.cell.IsAnonymous(): // A rejected call may have cost nothing.
		return r.Served > 0
	case r.Rejected > 0, r.Closed > 0 && (f.cell.IsAnonymous() || f.cell.Resource == LargeCalls):
		return true
	}
	return r.Sent == f.connections*f.callsPerConn || sent >= f.pool[quota.Calls]/8 ||
		sent*f.burst.weight >= f.pool[quota.Bytes]/8
}

// checkPeak checks the server's resource usage once the burst has taken effect.
func (f *flood) checkPeak(r Report) error {
	open, limit := int64(r.Dialed-r.Closed), f.allowedConnections()
	if f.cell.Resource == Connections && open > limit {
		return fmt.Errorf("the process keeps %d connections of the attacker, and should keep at most %d", open, limit)
	}
	if err := f.overwriter.check(); err != nil {
		return err
	}
	return f.setup.AtPeak(r)
}

// launch opens the connections. Large numbers are opened sequentially, because a user is anonymous until authenticated
// and would otherwise hit only the anonymous limit. Small numbers are opened concurrently, so that their calls overlap.
func (f *flood) launch(ctx context.Context, wg *sync.WaitGroup) {
	first := f.cell.Protocol.message(f.burst.kind, f.parameters)
	for i := 0; i < f.connections && ctx.Err() == nil; i++ {
		m := first
		if f.burst.kind == expanding && i > 0 {
			p := f.parameters
			p.halvings = i
			m = f.cell.Protocol.message(expanding, p)
		}
		host := 1
		if f.cell.Caller == MultiHostAnonymous {
			host += i % anonymousHosts
		}
		opened := make(chan struct{})
		wg.Go(func() { f.useConnection(ctx, f.setup.From(host), m, opened) })
		if f.connections > 2*fewConnections {
			select {
			case <-opened:
			case <-time.After(20 * time.Millisecond):
			}
			sleep(ctx, time.Millisecond)
			_ = f.overwriter.check() // Wait for the call, as a connection without one may be evicted.
		}
	}
}

// useConnection opens a connection, sends its calls, and holds it open until ctx is done or the server closes it.
func (f *flood) useConnection(ctx context.Context, dial Dial, m message, opened chan<- struct{}) {
	var wg sync.WaitGroup
	defer wg.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	f.count(func(r *Report) { r.Dialed++ })
	defer f.count(func(r *Report) { r.Closed++ })
	c, err := f.cell.Protocol.connect(ctx, dial, f.setup.Target, f.password)
	close(opened)
	if err != nil {
		f.countResponse(err)
		return
	}
	if f.burst.mode != unread || f.cell.Protocol.flowControlled {
		wg.Go(func() {
			defer cancel()
			f.readResponses(c)
		})
	}
	for range f.callsPerConn {
		if f.send(ctx, c, m) != nil {
			return
		}
		f.count(func(r *Report) { r.Sent++ })
	}
	for ctx.Err() == nil && c.keepAlive() == nil {
		sleep(ctx, time.Second)
	}
}

// readResponses counts the responses on c until it is closed.
func (f *flood) readResponses(c conn) {
	for {
		if _, err := c.receive(); !f.countResponse(err) {
			return
		}
	}
}

// countResponse counts a success or a rejection. It returns false for any other error.
func (f *flood) countResponse(err error) bool {
	rejected, isRejection := errors.AsType[rejection](err)
	switch {
	case err == nil:
		f.count(func(r *Report) { r.Served++ })
	case isRejection:
		f.count(func(r *Report) { r.Rejected, r.Rejection = r.Rejected+1, cmp.Or(r.Rejection, rejected.text) })
	}
	return err == nil || isRejection
}

func (f *flood) count(change func(*Report)) {
	f.mu.Lock()
	defer f.mu.Unlock()
	change(&f.counts)
}

func (f *flood) report() Report {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.counts
}
