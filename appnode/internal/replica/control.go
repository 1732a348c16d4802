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

// core is the protocol's state machine, behind the lock of the replica. The lock also guards the
// fields of the other types that say so: what they hold changes together with the protocol's state.
// It is never held during disk or network access.
type core struct {
	wake  wake.Bell  // effects or records wait for the control loop
	fatal chan error // capacity 1: why this replica cannot go on
	// serving mirrors Serving for readers that take no lock.
	serving atomic.Bool

	state locked
}

// locked is the state machine for a goroutine that has the lock. A parameter of this type says that the
// caller has it, also where the function only uses fields that the lock guards.
type locked struct {
	mu sync.Mutex
	*replication.Replica
	opts     *Options
	assigned *protocol.MapConfig // the newest record that the state machine has not taken yet
	connID   replication.ConnID  // the newest, of a stream in either direction
	closed   bool                // the replica has ended
}

func newCore(opts *Options) *core {
	return &core{wake: wake.NewBell(), fatal: make(chan error, 1), state: locked{opts: opts}}
}

// lock is the only way to the state machine. The caller must unlock what it returns.
func (c *core) lock() *locked {
	c.state.mu.Lock()
	return &c.state
}

func (l *locked) unlock() { l.mu.Unlock() }

// die ends the replica: its disk has failed, or an invariant is broken.
func (c *core) die(err error) {
	select {
	case c.fatal <- err:
	default: // it is ending already
	}
}

// assign hands the control loop a map record. Older ones change nothing.
func (c *core) assign(rec protocol.MapConfig) {
	core := c.lock()
	defer core.unlock()
	if rec.Version > core.MapConfig().Version && (core.assigned == nil || rec.Version > core.assigned.Version) {
		core.assigned = &rec
		c.wake.Ring()
	}
}

// commit returns the commit seq.
func (c *core) commit() protocol.Seq {
	core := c.lock()
	defer core.unlock()
	return core.Commit()
}

// newConn returns the number of a new connection.
func (l *locked) newConn() replication.ConnID {
	l.connID++
	return l.connID
}

// notServing says why this replica does not answer as a primary.
func (l *locked) notServing() error {
	rec, o := l.MapConfig(), l.opts
	switch {
	case l.State() == protocol.StateFenced:
		return problem.RetryLater(problem.Fenced, "%s has been deposed by epoch %d", o.Name, rec.Epoch)
	case rec.Primary == o.Me:
		return problem.RetryLater(problem.NoPrimary, "%s is taking over and does not serve yet", o.Name)
	case rec.Epoch == 0:
		return problem.RetryLater(problem.NoPrimary, "the map has no primary yet")
	case rec.Primary.UUID == o.Me.UUID:
		return problem.RetryLater(problem.NoPrimary, "%s was the primary and has started again: it waits until the monitors have chosen the next primary", o.Name)
	}
	return problem.RetryLater(problem.NotPrimary, "%s is not the primary, %s is", o.Name, o.NameOf(rec.Primary.UUID))
}

// An idle replica wakes up with its node's heartbeats, every tickTogether, as do the standbys
// that it sends confirms to. The next tick may then be tickLate late.
const (
	tickTogether = 100 * time.Millisecond
	tickLate     = 12 * time.Millisecond
)

// control is the loop that carries out what the protocol's state machine decides, in order:
// it begins and ends the roles. Its goroutine owns the fields below, except turned
// and began.
type control struct {
	opts    *Options
	core    *core
	room    *room
	records *records
	primary *primary
	standby *standby
	streams *streams

	turned *moment // when the loop last came round
	began  *moment // when the present turn began; none while the loop rests

	cancel context.CancelFunc    // of the goroutines of the present role; nil: there are none
	role   sync.WaitGroup        // these goroutines
	asked  protocol.ChangeInSync // the newest proposal for the in-sync set
	ticked time.Time             // when the last tick was
	// removal is the proposal with the smallest set on the version of asked. The registry may accept it
	// although a newer one has given it up.
	removal protocol.ChangeInSync
}

// run works until ctx ends or the replica cannot go on, which is an error.
func (c *control) run(ctx context.Context) error {
	timer := time.NewTimer(0)
	defer timer.Stop()
	for {
		c.turned.note()
		c.began.forget()
		select {
		case <-ctx.Done():
			return nil
		case err := <-c.core.fatal:
			return err
		case <-c.core.wake:
		case <-timer.C:
			c.tick(time.Now())
		}
		c.began.note()
		if err := c.work(ctx); err != nil {
			return err
		}
		timer.Reset(c.untilTick())
	}
}

// untilTick returns how long the control loop may rest if nothing happens.
func (c *control) untilTick() time.Duration {
	core := c.core.lock()
	wait := max(0, time.Until(core.NextTick()))
	if g := c.primary.current; g != nil && len(g.leases.leases) > 0 {
		wait = min(wait, leaseTick)
	}
	core.unlock()
	if wait < tickTogether/2 {
		// Something is awaited. If a node is lost, hundreds of replicas here wait together.
		// The pause counts from the last tick: otherwise each event would put off the next one.
		pause := time.Duration(c.opts.Siblings.replicas.Load()/20) * time.Millisecond
		return max(wait, time.Until(c.ticked.Add(pause)))
	}
	return wake.Within(wait, tickTogether, tickLate)
}

func (c *control) tick(now time.Time) {
	core := c.core.lock()
	defer core.unlock()
	c.ticked = now
	core.Tick(now)
	c.primary.tick(core, now)
}

// work hands the newest map record to the core and does what it asks for, until nothing is
// left.
func (c *control) work(ctx context.Context) error {
	for {
		effects := c.decide()
		if len(effects) == 0 {
			return nil
		}
		for _, e := range effects {
			if err := c.do(ctx, e); err != nil {
				return err
			}
		}
		if ctx.Err() != nil {
			return nil // an epoch that found no room would be asked for without end
		}
	}
}

// decide hands the newest map record to the core, and returns what the core asks for.
func (c *control) decide() []replication.Effect {
	core := c.core.lock()
	before, taken := core.MapConfig(), false
	if rec := core.assigned; rec != nil {
		core.assigned = nil
		if taken = core.Record(*rec, time.Now()); taken {
			c.primary.publish(core)
		}
	}
	rec, effects := core.MapConfig(), append([]replication.Effect(nil), core.Effects()...)
	if taken || len(effects) > 0 {
		c.opts.Siblings.changes.Add(1)
	}
	c.core.serving.Store(core.Serving())
	c.primary.checkRound(core)
	core.unlock()
	if taken {
		for _, u := range c.opts.Metrics.removed(c.removal, before, rec) {
			if replication.IsFault(c.removal.Reason) { // it may be back before any other line becomes a warning
				c.opts.Log.Warn().Str("standby", c.opts.NameOf(u)).Str("reason", c.removal.Reason).Msg("standby removed from the in-sync set")
			}
		}
		c.standby.rerouted.Ring()
		c.opts.Log.Info().Uint64("version", uint64(rec.Version)).Uint64("epoch", uint64(rec.Epoch)).
			Str("primary", c.opts.NameOf(rec.Primary.UUID)).Int("in_sync", len(rec.InSync)).Msg("map record taken")
	}
	return effects
}

// do carries out one effect of the core.
func (c *control) do(ctx context.Context, e replication.Effect) error {
	switch e.Kind {
	case replication.EffectEndRole:
		c.endRole()
		select {
		case err := <-c.core.fatal: // the journal failed under the old role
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
	case replication.EffectSealed:
		c.primary.sealed(e.Position)
	case replication.EffectReopen:
		c.primary.reopen()
	case replication.EffectLog:
		c.opts.Log.Info().Str("standby", c.opts.NameOf(e.Peer)).Msg(e.Text)
	}
	return nil
}

func (c *control) propose(change protocol.ChangeInSync) {
	if change.Version != c.asked.Version || !slices.Equal(change.InSync, c.asked.InSync) { // else it asks again
		c.opts.Log.Info().Uint64("version", uint64(change.Version)).Int("in_sync", len(change.InSync)).
			Str("reason", change.Reason).Msg("asking for another in-sync set")
	}
	if change.Version != c.removal.Version || len(change.InSync) < len(c.removal.InSync) {
		c.removal = change
	}
	c.asked = change
	c.opts.Propose(change)
}

// persistEpoch accepts an epoch durably. On a full disk it waits for room: the replica takes
// no part until then.
func (c *control) persistEpoch(ctx context.Context, epoch protocol.Epoch) error {
	defer c.room.stuck.Store(false)
	for {
		err := c.opts.Epochs.SetAcceptedEpoch(c.opts.Map, epoch)
		switch {
		case err == nil:
			return nil
		case !disk.IsFull(err):
			return fmt.Errorf("persist epoch %d: %w", epoch, err)
		case ctx.Err() != nil:
			return nil // Settled sees that it was not accepted
		}
		c.room.stuck.Store(true)
		c.room.fillUp(err)
		c.turned.note()
		_ = wake.Sleep(ctx, roomCheck)
	}
}

// startRole starts the work of a role.
func (c *control) startRole(ctx context.Context, work func(context.Context)) {
	ctx, c.cancel = context.WithCancel(ctx)
	c.role.Go(func() { work(ctx) })
}

// endRole ends the work of the present role and waits for it. Afterwards no goroutine
// touches the journal, and all requests that waited are answered.
func (c *control) endRole() {
	c.core.serving.Store(false)
	core := c.core.lock()
	rec, wasPrimary := core.MapConfig(), c.primary.current != nil
	c.primary.end(core)
	c.streams.end(core, rec)
	upstream := c.standby.stream
	core.unlock()
	if wasPrimary {
		c.opts.Changed() // the node may reach no monitor, and must release its virtual address
	}
	if upstream != nil {
		upstream.leave(rec)
	}
	if c.cancel != nil {
		c.cancel()
		c.role.Wait()
		c.cancel = nil
	}
}

// moment is when something last happened, by the monotonic clock: its age stays right when
// the wall clock jumps. Any goroutine may use it.
type moment struct {
	began time.Time
	since atomic.Int64 // nanoseconds after began; 0: it has not happened
}

func newMoment() *moment { return &moment{began: time.Now()} }

func (m *moment) note() { m.since.Store(max(1, int64(time.Since(m.began)))) }

func (m *moment) forget() { m.since.Store(0) }

// last returns the zero time if it has not happened.
func (m *moment) last() time.Time {
	if since := m.since.Load(); since > 0 {
		return m.began.Add(time.Duration(since))
	}
	return time.Time{}
}

// age returns the time since it happened, 0 if it has not.
func (m *moment) age() time.Duration {
	since := m.since.Load()
	if since == 0 {
		return 0
	}
	return time.Since(m.began) - time.Duration(since)
}
