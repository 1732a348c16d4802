package replica

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/replication"
	"understudy.example/pkg/sys/disk"
	"understudy.example/pkg/sys/wake"
)

// This file has the core's lock and the control loop.
//
// The protocol's state machine (replication.Replica) does no I/O, and is not safe for concurrent use. Its events come
// from many goroutines: requests, acknowledgements, syncs, configurations and ticks. Each goroutine takes the core's
// lock and calls the state machine itself. Sending all events to one owning goroutine would be the obvious design,
// but it would add a wake-up to every step of every write.
//
// The same lock guards the primary's queue, the tail of the journal, the streams and the published state. They must
// change in one step with the state machine. For example, the writer checks that its epoch goes on and adds a batch
// to that epoch under one lock. The lock is never held during disk or network access. Otherwise a stalled disk would
// stop heartbeats and confirms, and the node would look dead.
//
// So the state machine only queues the work that can block or that changes the role, as effects. A goroutine that
// causes effects rings core.wake. The control loop alone executes them, in order and without the lock. It also passes
// new configurations to the state machine, and runs its ticks.
//
// A change of the role is a fixed sequence of effects (pkg/protocol/DESIGN.md, section 3):
//  1. End the old role: answer the requests that wait, cancel its goroutines, and wait for them.
//  2. If the epoch is new, store it on disk.
//  3. Report that to the state machine, which chooses the role from the newest configuration.
//  4. Start the goroutine of the new role.
//
// This order keeps two invariants. At most one role changes the journal at a time. And a replica acts in an epoch
// only after it has stored the epoch, so that it cannot follow an older primary after a restart.

// core is the protocol's state machine behind the lock of the replica. The fields of other types that this lock
// guards are marked there.
type core struct {
	wake  wake.Notifier // wakes the control loop for effects, a configuration or an earlier tick
	fatal chan error    // holds the first error that ends the replica
	// serving mirrors the state machine's Serving, for readers that take no lock.
	serving atomic.Bool

	state lockedCore
}

// lockedCore is the state machine as core.lock returns it. A parameter of this type shows that the caller holds the
// lock. A function that only uses other guarded fields takes it too, with the name _.
type lockedCore struct {
	mu sync.Mutex
	*replication.Replica
	opts          *Options
	pendingConfig *protocol.MapConfig // the newest one that the state machine has not seen yet, or nil
	lastConnID    replication.ConnID  // counts the streams in both directions
	closed        bool                // the replica has ended
}

func newCore(opts *Options) *core {
	return &core{wake: wake.NewNotifier(), fatal: make(chan error, 1), state: lockedCore{opts: opts}}
}

// lock takes the lock and returns the state machine. The caller must call unlock on the result.
func (c *core) lock() *lockedCore {
	c.state.mu.Lock()
	return &c.state
}

func (l *lockedCore) unlock() { l.mu.Unlock() }

// fail has the control loop end the replica, because its disk has failed or an invariant is broken. It does not
// block, and may be called with or without the lock.
func (c *core) fail(err error) {
	select {
	case c.fatal <- err:
	default: // An earlier error is ending the replica.
	}
}

// assign passes a configuration to the control loop, unless a newer one is known.
func (c *core) assign(config protocol.MapConfig) {
	core := c.lock()
	defer core.unlock()
	newerThanPending := core.pendingConfig == nil || config.Version > core.pendingConfig.Version
	if config.Version > core.MapConfig().Version && newerThanPending {
		core.pendingConfig = &config
		c.wake.Notify()
	}
}

// commitSeq returns the commit seq, for callers that do not hold the lock.
func (c *core) commitSeq() protocol.Seq {
	core := c.lock()
	defer core.unlock()
	return core.Commit()
}

// newConnID numbers a new stream. The state machine ignores the events of a stream that a newer one has replaced.
func (l *lockedCore) newConnID() replication.ConnID {
	l.lastConnID++
	return l.lastConnID
}

// notServingError returns the error for a request that only a serving primary can answer.
func (l *lockedCore) notServingError() error {
	config, o := l.MapConfig(), l.opts
	switch {
	case l.State() == protocol.StateFenced:
		return problem.RetryLater(problem.Fenced, "%s has been deposed by epoch %d", o.Name, config.Epoch)
	case config.Primary == o.Me:
		return problem.RetryLater(problem.NoPrimary, "%s is being promoted and is not serving yet", o.Name)
	case config.Epoch == 0:
		return problem.RetryLater(problem.NoPrimary, "the map has no primary yet")
	case config.Primary.UUID == o.Me.UUID:
		return problem.RetryLater(problem.NoPrimary,
			"former primary %s has restarted and is waiting for the monitors to choose a new primary",
			o.Name)
	}
	return problem.RetryLater(problem.NotPrimary, "%s is not the primary, %s is", o.Name, o.NameOf(config.Primary.UUID))
}

// An idle replica ticks at the multiples of tickAlignment on the wall clock, as do the heartbeats of all nodes. So an
// idle process wakes up once for all its work. A tick may be up to tickSlack late for that.
const (
	tickAlignment = 100 * time.Millisecond
	tickSlack     = 12 * time.Millisecond
)

// control is the control loop. Its goroutine owns the fields from cancelRole on.
type control struct {
	opts    *Options
	core    *core
	space   *diskSpace
	primary *primary
	standby *standby
	streams *streams

	lastIteration *timestamp // shows that the loop is not stuck
	busySince     *timestamp // when the loop began its present work; unset while it waits

	cancelRole   context.CancelFunc // ends the goroutine of the present role; nil if there is none
	roleGroup    sync.WaitGroup     // waits for that goroutine
	lastTick     time.Time
	lastProposal protocol.ChangeInSync
	// smallestProposal is the one with the smallest set on the version of lastProposal. The registry may accept it
	// although a later one has replaced it. It gives a removal its reason in the log and the metrics.
	smallestProposal protocol.ChangeInSync
}

// run is the loop. It returns nil when ctx ends, or the error with which the replica cannot go on.
func (c *control) run(ctx context.Context) error {
	timer := time.NewTimer(0)
	defer timer.Stop()
	for {
		c.lastIteration.setNow()
		c.busySince.clear()
		select {
		case <-ctx.Done():
			return nil
		case err := <-c.core.fatal:
			return err
		case <-c.primary.roundTimer.C:
			c.primary.handleRoundTimer()
			continue // Starting a round causes no effects.
		case <-c.core.wake:
		case <-timer.C:
			c.tick(time.Now())
		}
		c.busySince.setNow()
		if err := c.runEffects(ctx); err != nil {
			return err
		}
		timer.Reset(c.untilTick())
	}
}

// untilTick returns how long the loop may sleep if nothing wakes it.
func (c *control) untilTick() time.Duration {
	core := c.core.lock()
	wait := max(0, time.Until(core.NextTick()))
	if e := c.primary.current; e != nil && len(e.leaseClock.leases) > 0 {
		wait = min(wait, leaseTickInterval)
	}
	core.unlock()
	if wait < tickAlignment/2 {
		// A timeout is close, so the tick is not aligned. But if a node is lost, hundreds of replicas get here
		// together, so ticks keep a distance that grows with their number. It counts from the last tick: otherwise
		// each event would postpone the next tick.
		pause := time.Duration(c.opts.Siblings.replicas.Load()/20) * time.Millisecond
		return max(wait, time.Until(c.lastTick.Add(pause)))
	}
	return wake.Within(wait, tickAlignment, tickSlack)
}

func (c *control) tick(now time.Time) {
	core := c.core.lock()
	defer core.unlock()
	c.lastTick = now
	core.Tick(now)
	c.primary.tick(core, now)
}

// runEffects executes the effects of the state machine until none is left.
func (c *control) runEffects(ctx context.Context) error {
	for {
		effects := c.nextEffects()
		if len(effects) == 0 {
			return nil
		}
		for _, e := range effects {
			if err := c.execute(ctx, e); err != nil {
				return err
			}
		}
		if ctx.Err() != nil {
			// An epoch that could not be stored on a full disk would be requested again and again.
			return nil
		}
	}
}

// nextEffects passes a pending configuration to the state machine, and returns the effects that are waiting.
func (c *control) nextEffects() []replication.Effect {
	core := c.core.lock()
	before, taken := core.MapConfig(), false
	if pending := core.pendingConfig; pending != nil {
		core.pendingConfig = nil
		taken = core.TakeConfig(*pending, time.Now())
		if taken {
			c.primary.publish(core) // A smaller in-sync set may have committed records.
		}
	}
	config := core.MapConfig()
	effects := append([]replication.Effect(nil), core.Effects()...) // The state machine reuses its slice.
	if taken || len(effects) > 0 {
		c.opts.Siblings.changes.Add(1)
	}
	c.core.serving.Store(core.Serving())
	c.primary.completeRounds(core)
	core.unlock()
	if taken {
		c.logConfig(before, config)
	}
	return effects
}

// logConfig logs a new configuration and the standbys that it removes, and has the chain checked.
func (c *control) logConfig(before, config protocol.MapConfig) {
	for _, u := range c.opts.Metrics.countRemovals(c.smallestProposal, before, config) {
		// This may be the only warning: the standby can be back before its fault causes another one.
		if replication.IsFault(c.smallestProposal.Reason) {
			c.opts.Log.Warn().Str("standby", c.opts.NameOf(u)).Str("reason", c.smallestProposal.Reason).
				Msg("standby removed from the in-sync set")
		}
	}
	c.standby.routeChanged.Notify()
	c.opts.Log.Info().Uint64("version", uint64(config.Version)).Uint64("epoch", uint64(config.Epoch)).
		Str("primary", c.opts.NameOf(config.Primary.UUID)).Int("in_sync", len(config.InSync)).Msg("applied map configuration")
}

// execute carries out one effect. An error ends the replica.
func (c *control) execute(ctx context.Context, e replication.Effect) error {
	switch e.Kind {
	case replication.EffectEndRole:
		c.endRole()
		select {
		case err := <-c.core.fatal: // The journal has failed under the old role.
			return err
		default:
		}
	case replication.EffectPersistEpoch:
		return c.persistEpoch(ctx, e.Epoch)
	case replication.EffectSettle:
		core := c.core.lock()
		core.Settled(c.opts.Epochs.AcceptedEpoch(c.opts.Map), time.Now())
		core.unlock()
	case replication.EffectBeginPrimary:
		work, err := c.primary.begin(e.Epoch)
		if err != nil {
			return err
		}
		c.startRole(ctx, work)
	case replication.EffectBeginStandby:
		c.startRole(ctx, c.standby.begin(e.Peer))
	case replication.EffectServe:
		c.opts.Log.Info().Uint64("epoch", uint64(e.Epoch)).Msg("serving as primary")
		c.opts.Changed()
	case replication.EffectPropose:
		c.propose(e.Change)
	case replication.EffectDropPeer:
		c.streams.drop(e.Conn)
	case replication.EffectQuiesced:
		c.primary.reportQuiesced(e.Position)
	case replication.EffectReopen:
		c.primary.reopen()
	case replication.EffectLog:
		c.opts.Log.Info().Str("standby", c.opts.NameOf(e.Peer)).Msg(e.Text)
	}
	return nil
}

// propose asks the monitors for another in-sync set. The state machine repeats a proposal until a new configuration
// arrives, so only the first one is logged.
func (c *control) propose(change protocol.ChangeInSync) {
	if change.Version != c.lastProposal.Version || !slices.Equal(change.InSync, c.lastProposal.InSync) {
		c.opts.Log.Info().Uint64("version", uint64(change.Version)).Int("in_sync", len(change.InSync)).
			Str("reason", change.Reason).Msg("proposing in-sync set change")
	}
	if change.Version != c.smallestProposal.Version || len(change.InSync) < len(c.smallestProposal.InSync) {
		c.smallestProposal = change
	}
	c.lastProposal = change
	c.opts.Propose(change)
}

// persistEpoch stores the accepted epoch. On a full disk it tries until there is space, and the replica has no role
// meanwhile.
func (c *control) persistEpoch(ctx context.Context, epoch protocol.Epoch) error {
	defer c.space.smallFileBlocked.Store(false)
	for {
		err := c.opts.Epochs.SetAcceptedEpoch(c.opts.Map, epoch)
		switch {
		case err == nil:
			return nil
		case !disk.IsFull(err):
			return fmt.Errorf("persist epoch %d: %w", epoch, err)
		case ctx.Err() != nil:
			return nil // EffectSettle reads the stored epoch, and finds the old one.
		}
		c.space.smallFileBlocked.Store(true)
		c.space.markFull(err)
		c.lastIteration.setNow()
		_ = wake.Sleep(ctx, spaceCheckInterval)
	}
}

// startRole runs the goroutine of a role, until endRole is called.
func (c *control) startRole(ctx context.Context, work func(context.Context)) {
	ctx, c.cancelRole = context.WithCancel(ctx)
	c.roleGroup.Go(func() { work(ctx) })
}

// endRole ends the present role, and waits for its goroutine. Afterwards no goroutine appends to the journal or cuts
// it, and all writes and confirm rounds that waited are answered.
func (c *control) endRole() {
	c.core.serving.Store(false)
	core := c.core.lock()
	config, wasPrimary := core.MapConfig(), c.primary.current != nil
	c.primary.end(core)
	c.streams.end(core, config)
	upstream := c.standby.stream
	core.unlock()
	if wasPrimary {
		// The node must release its virtual address now, even if it reaches no monitor.
		c.opts.Changed()
	}
	if upstream != nil {
		upstream.leave(config)
	}
	if c.cancelRole != nil {
		c.cancelRole()
		c.roleGroup.Wait()
		c.cancelRole = nil
	}
}

// timestamp is a time that may be unset, and is safe for concurrent use. It uses the monotonic clock, so its age
// stays right when the wall clock jumps.
type timestamp struct {
	base   time.Time
	offset atomic.Int64 // nanoseconds after base; 0 means unset
}

func newTimestamp() *timestamp { return &timestamp{base: time.Now()} }

func (t *timestamp) setNow() { t.offset.Store(max(1, int64(time.Since(t.base)))) }

func (t *timestamp) clear() { t.offset.Store(0) }

// load returns the time, or the zero time if it is unset.
func (t *timestamp) load() time.Time {
	if since := t.offset.Load(); since > 0 {
		return t.base.Add(time.Duration(since))
	}
	return time.Time{}
}

// age returns how long ago the time was set, or 0 if it is unset.
func (t *timestamp) age() time.Duration {
	since := t.offset.Load()
	if since == 0 {
		return 0
	}
	return time.Since(t.base) - time.Duration(since)
}
