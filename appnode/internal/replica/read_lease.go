package replica

import (
	"context"
	"slices"
	"time"

	"understudy.example/appnode/replication"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/store"
	"understudy.example/pkg/transport/frame"
)

// This file serves the reads that set [kv.Txn.AllowReadLease], and exchanges the frames for read leases. The rules are in
// replication/read_lease.go.

// standbyReadTimeout bounds a standby's wait for a grant or a commit. The client then reads from the primary.
const standbyReadTimeout = 250 * time.Millisecond

// microsPerMilli converts the expiry clock to its unit in frameReadLeaseResponse.
const microsPerMilli = 1000

// readWithLease is like [primary.read], but skips the read-index round while the primary holds a read lease.
func (p *primary) readWithLease(ctx context.Context) (*store.ReadView, error) {
	if p.soleReplica.Load() {
		return p.read(ctx)
	}
	if view := p.leasedState(); view != nil {
		p.opts.Metrics.primaryReads.local.Inc()
		return view, nil
	}

	view, err := p.read(ctx)
	if err == nil {
		p.opts.Metrics.primaryReads.roundTrip.Inc()
	}
	return view, err
}

// leasedState returns the published state if the primary holds a read lease, and otherwise nil.
func (p *primary) leasedState() *store.ReadView {
	uptime := p.opts.Uptime()
	core := p.core.lock()
	defer core.unlock()

	valid, requestOn := core.Primary().UseReadLease(uptime)
	if c := p.streams.conns[requestOn]; c != nil {
		c.readLeaseDue = true
		if valid { // Otherwise the request travels with the read's confirm.
			c.wake.Notify()
		}
	}

	if !valid || core.closed {
		return nil
	}
	return p.published.view.Load()
}

// leasedState is the state from which a standby serves a read under a read lease.
type leasedState struct {
	view             *store.ReadView
	earliest, latest kv.Instant // see [replication.Replica.PrimaryExpiryClock]
	waited           bool
}

// standbyTxnState is [Replica.txnState] on a standby, for a transaction that allows a read lease.
func (r *Replica) standbyTxnState(ctx context.Context, t *kv.Txn) (*store.ReadView, kv.Instant, error) {
	state, ok := r.standby.readWithLease(ctx)
	if ok && state.view.HasDueKeys(state.latest) {
		read := r.beginRead(ctx)
		keys, err := read.withView(state.view).WithClock(state.latest).DueKeys(t)
		read.end()
		ok = err == nil && len(keys) == 0 // Only the primary can delete them.
	}
	if !ok {
		return nil, 0, problem.RetryLater(problem.NotPrimary, "%s cannot serve this read under a read lease", r.opts.Name)
	}

	if state.waited {
		r.opts.Metrics.standbyReads.roundTrip.Inc()
	} else {
		r.opts.Metrics.standbyReads.local.Inc()
	}
	return state.view, state.earliest, nil
}

// readWithLease returns a state with every write that was visible anywhere when the call began, or false if the read
// must go to the primary.
func (s *standby) readWithLease(ctx context.Context) (leasedState, bool) {
	core := s.core.lock()
	defer core.unlock()
	if s.stream == nil || core.closed {
		return leasedState{}, false
	}

	uptime := s.opts.Uptime()
	read, mustRequest := core.BeginStandbyRead(uptime, s.records.publishedSeq(core))
	if mustRequest {
		s.stream.readLeaseDue.Notify()
	}

	status := core.CheckStandbyRead(&read, s.records.publishedSeq(core))
	mustWait := status == replication.ReadWaiting
	if mustWait {
		status = s.awaitRead(ctx, core, read)
		uptime = s.opts.Uptime()
	}
	if status != replication.ReadReady {
		return leasedState{}, false
	}

	earliest, latest := core.PrimaryExpiryClock(uptime)
	return leasedState{s.records.applied, kv.Instant(earliest), kv.Instant(latest), mustWait}, true
}

// awaitRead releases the core lock while read is waiting, for a bounded time. It returns the status once it holds the
// lock again.
func (s *standby) awaitRead(ctx context.Context, core *lockedCore, read replication.StandbyRead) replication.ReadStatus {
	isDecided := func(v *store.ReadView) bool {
		return core.CheckStandbyRead(&read, v.Position().Seq) != replication.ReadWaiting
	}
	done := make(chan struct{})
	s.published.waiters = append(s.published.waiters, stateWaiter{isDecided, done})
	core.unlock()

	ctx, cancel := context.WithTimeout(ctx, standbyReadTimeout)
	defer cancel()
	select {
	case <-done:
		s.core.lock()
	case <-ctx.Done():
		s.core.lock()
		s.published.waiters = slices.DeleteFunc(s.published.waiters, func(w stateWaiter) bool { return w.done == done })
	}
	return core.CheckStandbyRead(&read, s.records.publishedSeq(core))
}

// sendReadLeaseRequests sends a standby's requests until ctx is done, so that no read blocks on the socket.
func (s *standby) sendReadLeaseRequests(ctx context.Context, stream *incomingStream) {
	for {
		select {
		case <-ctx.Done():
			return
		case <-stream.readLeaseDue:
		}

		core := s.core.lock()
		request := core.appendReadLeaseRequest(nil, stream.id, stream.epoch)
		core.unlock()
		if request != nil && stream.sendFrame(request) != nil {
			_ = stream.conn.Close() // The reader ends the stream.
		}
	}
}

// handleReadLeaseFrame handles the primary's request or response. It responds to a request immediately, so that the grant
// arrives before the read-index round that carried the request completes.
func (s *standby) handleReadLeaseFrame(stream *incomingStream, t frame.Type, payload []byte) error {
	core := s.core.lock()
	err := core.receiveReadLeaseFrame(stream.id, t, payload)
	response := core.appendReadLeaseResponse(nil, stream.id, stream.epoch, s.clock)
	s.published.wakeReaders(core)
	core.unlock()

	if err != nil || response == nil {
		return err
	}
	return stream.sendFrame(response)
}

// handleReadLeaseFrame handles a standby's request or response. The sender responds to a request, because a grant must
// follow the commit seq.
func (s *streams) handleReadLeaseFrame(c *standbyConn, t frame.Type, payload []byte) error {
	core := s.core.lock()
	defer core.unlock()

	if t == frameReadLeaseRequest {
		c.servesReads = true
		c.readLeaseDue = true
		c.wake.Notify()
	}
	return core.receiveReadLeaseFrame(c.id, t, payload)
}

// receiveReadLeaseFrame decodes a request or a response, and passes it to the state machine.
func (l *lockedCore) receiveReadLeaseFrame(conn replication.ConnID, t frame.Type, payload []byte) error {
	first, second, err := decodePair(payload)
	if err != nil {
		return err
	}

	at := time.Duration(first)
	if t == frameReadLeaseRequest {
		l.HandleReadLeaseRequest(conn, replication.ReadLeaseRequest{SentAt: at, UsersVersion: protocol.Version(second)})
		return nil
	}
	response := replication.ReadLeaseResponse{
		RequestedAt:    at,
		Granted:        second != 0,
		ExpiryClock:    int64(second / microsPerMilli),
		ExpiryFraction: time.Duration(second%microsPerMilli) * time.Microsecond,
	}
	return l.HandleReadLeaseResponse(conn, response, l.opts.Uptime())
}

// appendReadLeaseRequest appends the request that is due on conn, if any.
func (l *lockedCore) appendReadLeaseRequest(b []byte, conn replication.ConnID, epoch protocol.Epoch) []byte {
	request, ok := l.NextReadLeaseRequest(conn, l.opts.Uptime(), l.opts.UsersVersion())
	if !ok {
		return b
	}
	return appendPair(b, frameReadLeaseRequest, epoch, uint64(request.SentAt), uint64(request.UsersVersion))
}

// appendReadLeaseResponse appends the response that is due on conn, if any.
func (l *lockedCore) appendReadLeaseResponse(
	b []byte, conn replication.ConnID, epoch protocol.Epoch, clock *expiryClock,
) []byte {
	now, fraction := clock.nowWithFraction()
	response, ok := l.NextReadLeaseResponse(conn, time.Now(), l.opts.UsersVersion(), int64(now))
	if !ok {
		return b
	}

	var micros uint64
	if response.Granted {
		micros = uint64(response.ExpiryClock)*microsPerMilli + uint64(fraction.Microseconds())
	}
	return appendPair(b, frameReadLeaseResponse, epoch, uint64(response.RequestedAt), micros)
}

// awaitDeferredConfig waits briefly for a configuration that a read lease is deferring, if there is one. It keeps a
// request from overtaking the configuration that preceded it, which would be safe but would cost a retry.
func (c *core) awaitDeferredConfig(ctx context.Context) {
	core := c.lock()
	_, isDeferred := core.DeferredUntil()
	willBeDeferred := core.pendingConfig != nil && core.IsBound(time.Now())
	applied := c.configApplied.Next()
	core.unlock()
	if !isDeferred && !willBeDeferred {
		return
	}

	select {
	case <-applied:
	case <-ctx.Done():
	case <-time.After(2 * replication.ReadLeaseDuration):
	}
}
