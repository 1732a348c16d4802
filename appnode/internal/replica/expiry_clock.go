package replica

import (
	"context"
	"sync/atomic"
	"time"

	"github.com/rs/zerolog"

	"understudy.example/appnode/internal/journal"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/store"
	"understudy.example/pkg/sys/wake"
)

const (
	// maxOffsetDrift is how far the expiry clock may move against the wall clock before their offset is saved again.
	maxOffsetDrift = time.Second
	// offsetCheckInterval is how often a replica looks for a step of the wall clock.
	offsetCheckInterval = time.Second
)

// ClockOffsets durably stores the difference between each map's expiry clock and this machine's wall clock, in
// milliseconds. Calls for different maps may be concurrent.
type ClockOffsets interface {
	// ClockOffset returns the stored offset, or nil if there is none.
	ClockOffset(protocol.MapID) (*int64, error)
	SetClockOffset(id protocol.MapID, offset int64) error
}

// expiryClock is a replica's copy of the clock on which its map's deadlines are measured. It is safe for concurrent use.
//
// Invariant: the clock is never ahead of the primary's, so no key expires early when this replica is promoted. A wall
// clock cannot provide that, because it differs between machines and can be stepped. Map time cannot either: it must
// stop during an outage, or a retry after the outage would find its idempotency key expired.
//
// The clock therefore runs on the machine's uptime, and a standby sets it from each expiry record or snapshot that it
// receives, even backward. Keeping the later of the two would let a fast clock gain without limit. The wall clock only
// measures the time for which the process was stopped. See "Deadlines and leases" in pkg/kv/DESIGN.md.
type expiryClock struct {
	opts *Options
	base atomic.Pointer[clockBase]

	// inUse is set once the map has an expiry record. Until then, the offset is not worth a file or a timer.
	inUse atomic.Bool
	used  wake.Notifier // wakes run when inUse is set

	// saveLock guards saved. It is a channel because it is held during disk I/O, which tests stall in virtual time.
	saveLock chan struct{}
	saved    *int64 // the stored offset, or nil
}

// clockBase is the expiry clock's value at a given uptime.
type clockBase struct {
	at     kv.Instant
	uptime time.Duration
}

func newExpiryClock(o *Options) *expiryClock {
	c := &expiryClock{opts: o, used: wake.NewNotifier(), saveLock: make(chan struct{}, 1)}
	c.base.Store(&clockBase{1, o.Uptime()})
	return c
}

// now returns the clock's value, which is never 0.
func (c *expiryClock) now() kv.Instant {
	now, _ := c.nowWithFraction()
	return now
}

// nowWithFraction is like now, but also returns the part of a millisecond that has passed since that value.
func (c *expiryClock) nowWithFraction() (kv.Instant, time.Duration) {
	base := c.base.Load()
	elapsed := c.opts.Uptime() - base.uptime
	return min(base.at.Add(elapsed), kv.MaxInstant), elapsed % time.Millisecond
}

// atBoot returns the value that the clock would have had at the uptime 0, rounded down to microseconds.
func (c *expiryClock) atBoot() int64 {
	base := c.base.Load()
	return int64(base.at)*microsPerMilli - (base.uptime + time.Microsecond - 1).Microseconds()
}

// set sets the clock, even backward. It ignores 0.
func (c *expiryClock) set(at kv.Instant) {
	if at != 0 {
		c.base.Store(&clockBase{at, c.opts.Uptime()})
		c.markInUse()
	}
}

// advanceTo sets the clock to the time in a record of unknown age, unless the clock is later.
func (c *expiryClock) advanceTo(recorded kv.Instant) {
	if recorded != 0 {
		c.markInUse()
	}
	if recorded > c.now() {
		c.set(recorded)
	}
}

func (c *expiryClock) markInUse() {
	if !c.inUse.Swap(true) {
		c.used.Notify()
	}
}

// follow sets the clock from the last expiry record among the encoded records that a standby has just received. Waiting
// until they are synced or committed would add that time to the lateness of keys.
func (c *expiryClock) follow(records []byte) {
	if rec, ok := journal.LastRecordOfKind(records, journal.Expiry); ok {
		c.set(store.ParseExpiryClock(rec.Payload))
	}
}

// resume starts the clock after a restart, given the recovered state. It counts the downtime that the wall clock shows,
// but never goes back before the last record.
func (c *expiryClock) resume(recovered *store.ReadView) {
	c.advanceTo(recovered.ExpiryClock())

	var err error
	c.saved, err = c.opts.Offsets.ClockOffset(c.opts.Map)
	if err != nil {
		c.opts.Log.Warn().Err(err).Msg("failed to read the expiry clock's offset, so the downtime is not counted")
	}
	if c.saved == nil {
		return
	}

	// The offset may have shrunk by maxOffsetDrift without being saved.
	estimate := kv.Instant(c.opts.WallClock().UnixMilli() + *c.saved).Add(-maxOffsetDrift)
	c.advanceTo(min(estimate, kv.MaxInstant))
	if recovered.NextDeadline() != 0 {
		downtime := c.now().Sub(recovered.ExpiryClock())
		c.opts.Log.Info().Stringer("downtime", downtime).Msg("counting the downtime toward the TTLs of keys")
	}
}

// saveOffset stores the clock's offset from the wall clock if it has drifted, in which case it blocks on the disk. The
// primary calls it before it writes an expiry record, and a standby before it acknowledges one.
//
// A failure is only logged. Stopping the replica would cost more than miscounting the downtime of a later outage.
func (c *expiryClock) saveOffset() {
	if !c.inUse.Load() {
		return
	}
	c.saveLock <- struct{}{}
	defer func() { <-c.saveLock }()

	offset := int64(c.now()) - c.opts.WallClock().UnixMilli()
	if c.saved != nil && max(offset-*c.saved, *c.saved-offset) <= maxOffsetDrift.Milliseconds() {
		return
	}

	if err := c.opts.Offsets.SetClockOffset(c.opts.Map, offset); err != nil {
		c.opts.sampledLog(zerolog.WarnLevel).Err(err).Msg("failed to save the expiry clock's offset")
		return
	}
	c.saved = new(offset)
}

// run keeps the saved offset current when the wall clock is stepped, until ctx is done.
func (c *expiryClock) run(ctx context.Context) {
	select {
	case <-ctx.Done():
	case <-c.used:
	}

	for wake.Sleep(ctx, offsetCheckInterval) == nil {
		c.saveOffset()
	}
}
