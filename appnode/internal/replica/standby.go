package replica

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/url"
	"sync/atomic"
	"time"

	"understudy.example/pkg/daemon"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/replication"
	"understudy.example/pkg/sys/disk"
	"understudy.example/pkg/sys/wake"
)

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

func redialPause(failed int) time.Duration {
	return redialPauses[min(failed, len(redialPauses)-1)] * redialUnit
}

// atLeast returns the bound of a wait for the primary. It is longer if that is far away.
func (f *standby) atLeast(d time.Duration) time.Duration {
	if f.far.Load() {
		return max(d, protocol.FollowerSilence)
	}
	return d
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
