package replica

import (
	"sync"
	"sync/atomic"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/replication"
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

// newConn returns the number of a new connection.
func (l *locked) newConn() replication.ConnID {
	l.connID++
	return l.connID
}

// commit returns the commit seq.
func (c *core) commit() protocol.Seq {
	core := c.lock()
	defer core.unlock()
	return core.Commit()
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
