package replica

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"net/url"
	"runtime"
	"strconv"
	"sync/atomic"
	"time"

	"understudy.example/pkg/daemon"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/replication"
	"understudy.example/pkg/store"
	"understudy.example/pkg/sys/disk"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/frame"
	"understudy.example/pkg/transport/rpc"
	"understudy.example/pkg/transport/wire"
)

// Bounds of a standby's waits.
const (
	// dialTimeout bounds the way to the primary, up to the welcome.
	dialTimeout = time.Second
	// steadyAfter is how long a stream must last for its end to be news. After shorter ones
	// the standby dials with growing pauses.
	steadyAfter = time.Second
	// roomCheck is how often a standby with a full disk looks for room.
	roomCheck = time.Second
	// refillPause is how long a standby waits before it fetches another snapshot after one
	// that could not be installed. It doubles up to refillPatience: where there is no room
	// for a snapshot, the primary must not send it without end.
	refillPause    = 100 * time.Millisecond
	refillPatience = 30 * time.Second
)

// redialPauses is how long a standby waits before it dials again; the last one is repeated.
var redialPauses = []time.Duration{0, 5, 10, 20, 40, 50}

const redialUnit = time.Millisecond

// standby is what a replica does as standby: it takes the primary's stream and, in a chain, passes the
// records on to the next standby. Its methods may be called in any role.
type standby struct {
	opts      *Options
	core      *core
	settings  *settings
	room      *room
	records   *records
	published *published

	rerouted wake.Bell // the place in the chain may have changed
	heard    *moment   // when the last frame of the primary came, of the one followed now
	// connected mirrors stream for readers that take no lock.
	connected atomic.Bool
	// far is true if this replica or its primary is a follower's.
	far atomic.Bool
	// trouble is why the last try to follow the primary failed. It is nil once the primary has welcomed this
	// replica, unless a snapshot could not be loaded.
	trouble atomic.Pointer[error]

	// The lock of the core guards the fields below.
	stream *incoming    // nil: there is none that the primary has welcomed
	query  *commitQuery // to be sent next; nil: no read waits for one
}

// begin begins to follow a primary. It returns the work of the goroutine that does it.
func (f *standby) begin(primary protocol.UUID) (work func(context.Context)) {
	core := f.core.lock()
	epoch := core.Accepted()
	core.unlock()
	f.opts.Log.Info().Str("primary", f.opts.NameOf(primary)).Uint64("epoch", uint64(epoch)).Msg("following the primary")
	f.heard.forget()
	return func(ctx context.Context) { f.follow(ctx, primary) }
}

// follow keeps the one stream from the primary alive.
func (f *standby) follow(ctx context.Context, primary protocol.UUID) {
	defer f.room.stuck.Store(false)
	defer f.trouble.Store(nil)
	var broken daemon.Lasting
	refill := refillPause
	for attempt := 0; ctx.Err() == nil; attempt++ {
		lasted, err := f.followOnce(ctx, primary)
		if errors.Is(err, replication.ErrHistoryLost) {
			f.core.die(err) // the node sets this copy aside and begins anew
			return
		}
		if lasted >= steadyAfter {
			attempt, refill = 0, refillPause
			broken.End()
			f.opts.Changed() // the monitors learn at once that this standby is up
		}
		if ctx.Err() == nil {
			broken.Event(&f.opts.Log, fmt.Sprint(err)).Err(err).Str("primary", f.opts.NameOf(primary)).Msg("stream from the primary ended")
		}
		switch {
		case errors.Is(err, errFilled):
			f.trouble.Store(nil)
		case err != nil:
			f.trouble.Store(&err)
		}
		if errors.Is(err, errNotFilled) {
			_ = wake.Sleep(ctx, refill)
			refill = min(2*refill, refillPatience)
		}
		if op, ok := errors.AsType[*net.OpError](err); ok && op.Op == "dial" {
			f.opts.Siblings.awaitRedial(ctx)
		}
		_ = wake.Sleep(ctx, redialPause(attempt))
		f.awaitRoom(ctx, err)
	}
}

func redialPause(failed int) time.Duration {
	return redialPauses[min(failed, len(redialPauses)-1)] * redialUnit
}

// awaitRoom waits for room if that is what ended the stream: without it, the next one would
// bring only what cannot be kept.
func (f *standby) awaitRoom(ctx context.Context, err error) {
	if f.room.stuck.Load() {
		_ = wake.Sleep(ctx, roomCheck) // the next try shows whether there is room
		return
	}
	for disk.IsFull(err) && ctx.Err() == nil && f.room.reserve(maxBatch) != nil {
		_ = wake.Sleep(ctx, roomCheck)
	}
}

// followOnce dials, shakes hands and takes records until the connection ends. It tells how
// long the stream lasted.
func (f *standby) followOnce(ctx context.Context, primary protocol.UUID) (lasted time.Duration, err error) {
	core := f.core.lock()
	f.far.Store(f.opts.Follower || core.MapConfig().IsFollower(primary))
	core.unlock()
	conn, in, err := f.dial(ctx, primary, url.Values{})
	if err != nil {
		return 0, err
	}
	defer conn.Close()
	defer context.AfterFunc(ctx, func() { _ = conn.Close() })()
	id, welcome, err := f.handshake(conn, in)
	if err != nil {
		return 0, err
	}
	if last := f.trouble.Load(); last != nil && !errors.Is(*last, errNotFilled) {
		f.trouble.Store(nil)
	}
	// What the primary does not have is set aside also where a snapshot is to replace
	// everything.
	if err := f.records.cut(welcome.Part); err != nil {
		return 0, err
	}
	if welcome.Snapshot {
		_ = conn.Close() // the primary ends its side, too
		return 0, f.fetchSnapshot(ctx, primary, welcome)
	}
	began := time.Now()
	err = f.takeStream(ctx, f.newIncoming(conn, id, primary), in)
	return time.Since(began), err
}

// dial connects to the stream of another replica.
func (f *standby) dial(ctx context.Context, to protocol.UUID, query url.Values) (net.Conn, *bufio.Reader, error) {
	address, ok := f.opts.Address(to)
	if !ok {
		return nil, nil, fmt.Errorf("the address of %s is not known yet", f.opts.NameOf(to))
	}
	query.Set("map", strconv.FormatUint(uint64(f.opts.Map), 10))
	ctx, cancel := context.WithTimeout(ctx, f.atLeast(dialTimeout))
	defer cancel()
	return frame.Dial(ctx, f.opts.Dial, address, wire.PathStream+"?"+query.Encode(), StreamProtocol)
}

// handshake says hello on a new connection. From its beginning nothing of an earlier
// connection has an effect, and its answer has none once a newer connection or a newer epoch
// has begun.
func (f *standby) handshake(conn net.Conn, in *bufio.Reader) (replication.ConnID, welcomeMessage, error) {
	var w welcomeMessage
	core := f.core.lock()
	id := core.newConn()
	hello, err := core.Dialled(id)
	rec, accepted := core.MapConfig(), core.Accepted()
	core.unlock()
	if err != nil {
		return 0, w, err
	}
	_ = conn.SetDeadline(time.Now().Add(f.atLeast(silence))) // a dead connection shows at the write
	if _, err := conn.Write(encodeJSON(frameHello, accepted, helloMessage{
		V: wire.Format, Cluster: f.opts.Cluster(), Map: f.opts.Map, UUID: hello.UUID, Boot: hello.Boot,
		Name: f.opts.Name, Last: hello.Last, Boundaries: hello.Boundaries, Record: &rec,
	})); err != nil {
		return 0, w, err
	}
	h, payload, err := frame.Read(in, nil)
	if err != nil {
		return 0, w, fmt.Errorf("wait for the primary's welcome: %w", err)
	}
	if h.Type != frameWelcome {
		return 0, w, f.core.refused(h, payload)
	}
	if err := json.Unmarshal(payload, &w); err != nil {
		return 0, w, fmt.Errorf("the primary's welcome is not valid: %w", err)
	}
	if err := wire.CheckFormat(w.V); err != nil {
		return 0, w, err
	}
	core = f.core.lock()
	defer core.unlock()
	return id, w, core.Welcomed(id, h.Epoch, w.Part)
}

// atLeast returns the bound of a wait for the primary. It is longer if that is far away.
func (f *standby) atLeast(d time.Duration) time.Duration {
	if f.far.Load() {
		return max(d, protocol.FollowerSilence)
	}
	return d
}

// commitQuery asks the primary up to where records are committed, for the linearizable reads of a
// standby. All reads that arrive before it is sent share it.
type commitQuery struct {
	done   chan struct{}
	commit kv.Header // of the answer
	err    error     // why there is none; both are set before done is closed
}

// readConfirmed returns the applied state once it holds what was committed at the primary when
// this call began, as the primary confirmed afterwards.
func (f *standby) readConfirmed(ctx context.Context) (*store.View, error) {
	q, err := f.joinQuery()
	if err != nil {
		return nil, err
	}
	select {
	case <-q.done:
	case <-ctx.Done():
		return nil, problem.RetryLater(problem.NotPrimary, "the caller went away before the primary had answered %s", f.opts.Name)
	}
	if q.err != nil {
		return nil, q.err
	}
	// After an override, a replica that has not heard of it may have other records with the same seqs. Its
	// revisions are lower.
	applied := func(v *store.View) bool { return v.Position().Seq >= q.commit.Seq && v.Revision() >= q.commit.Revision }
	if !f.published.await(ctx, f.settings.hold(), applied) {
		return nil, problem.RetryLater(problem.Overloaded, "%s has not applied record %d yet", f.opts.Name, q.commit.Seq)
	}
	return f.published.view.Load(), nil
}

// hurryCommit has the primary send its commit seq now, if a read needs a newer state than the published one.
// Otherwise the read could wait for commitDelay.
func (f *standby) hurryCommit(ready func(*store.View) bool) {
	if f.connected.Load() && !ready(f.published.view.Load()) {
		_, _ = f.joinQuery() // the read waits for the state, and not for the answer
	}
}

// joinQuery returns a query that is sent after this call.
func (f *standby) joinQuery() (*commitQuery, error) {
	core := f.core.lock()
	defer core.unlock()
	if f.stream == nil {
		return nil, core.notServing()
	}
	if f.query == nil {
		f.query = &commitQuery{done: make(chan struct{})}
		f.stream.queries.Ring()
	}
	return f.query, nil
}

// sendQueries sends the queries of reads, one after the other, until ctx ends.
func (f *standby) sendQueries(ctx context.Context, s *incoming) {
	address, _ := f.opts.Address(s.primary) // it was known a moment ago
	client := rpc.NewClient(rpc.ClientOptions{Dial: f.opts.Dial, Address: address, Map: f.opts.Map, Conns: 1})
	defer client.Close()
	for {
		select {
		case <-ctx.Done():
			return
		case <-s.queries:
		}
		// Reads that are about to arrive go first: one query then serves them all. Where there
		// are none, this takes no time.
		runtime.Gosched()
		if q := f.takeQuery(); q != nil {
			q.commit, q.err = f.commitOf(ctx, client, s.epoch)
			close(q.done)
		}
	}
}

// takeQuery returns the query that is to be sent now, nil if there is none.
func (f *standby) takeQuery() *commitQuery {
	core := f.core.lock()
	defer core.unlock()
	q := f.query
	f.query = nil
	return q
}

// commitOf returns the header of the state that the primary of an epoch shows. An empty transaction is a
// linearizable read, so the primary answers it after a confirm round.
func (f *standby) commitOf(ctx context.Context, primary *rpc.Client, epoch protocol.Epoch) (kv.Header, error) {
	hold := f.settings.hold()
	ctx, cancel := context.WithTimeout(access.WithPeer(ctx, access.Peer{}), hold)
	defer cancel()
	// A new primary refuses reads until its epoch-start is committed. That shows here, too.
	f.published.await(ctx, hold, func(v *store.View) bool { return v.Position().Epoch >= epoch })
	res, err := primary.Txn(ctx, &kv.Txn{Map: f.opts.Map})
	if err != nil {
		return kv.Header{}, problem.RetryLater(problem.NotPrimary, "%s got no answer from the primary: %v", f.opts.Name, err)
	}
	return res.Header, nil
}
