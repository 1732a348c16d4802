// Package coordinator runs the monitor's rules ([failover.Monitor]), which know no clock, disk or network. It feeds
// them heartbeats, probe results, the registry and the time, and it carries out their decisions.
//
// Read coordinator.go first: it has [Coordinator], and the step in which every event runs. The other files have:
//   - events.go: what arrives from nodes and operators.
//   - review.go: how the removal of a standby waits until its primary has answered a new connection.
//   - effects.go: what the rules ask for, such as probes and commands to the registry.
//   - push.go: how a new configuration reaches the nodes.
//   - level.go: how the feature level rises.
//   - published.go: the state that client requests read without a lock.
//   - status.go and metrics.go: what operators see.
package coordinator

import (
	"context"
	"errors"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/rs/zerolog"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/failover"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/wire"
)

const (
	// minTickDelay is the time until the timer fires if a step has left work for it.
	minTickDelay = time.Millisecond
	// pausePerNodeAndMap gives the pause between two ticks. A tick looks at all nodes for each map, so the pause grows
	// with the product of the two numbers.
	pausePerNodeAndMap = 10 * time.Microsecond
	// maxPause bounds that pause. After a longer one, the rules would conclude that this process was suspended.
	maxPause = 50 * time.Millisecond
	// rearmWindow saves a reset of the timer for most heartbeats. A heartbeat without news only moves deadlines later.
	// So the timer is left alone, unless it would fire within this time.
	rearmWindow = 40 * time.Millisecond
)

// ErrStopped is returned after the coordinator has stopped.
var ErrStopped = errors.New("the monitor is stopping")

// Store is this monitor's copy of the registry. Its methods may be called concurrently.
type Store interface {
	// State returns the newest applied state, which must not be modified.
	State() registry.Registry
	// Apply commits a command, and returns the state after it.
	Apply(ctx context.Context, c registry.Command) (registry.Registry, error)
	// IsLeader reports whether this monitor leads and has applied all earlier commands.
	IsLeader() bool
	// CaughtUpWithLeader reports whether another monitor leads, and this one has applied every command that it knows
	// to be committed.
	CaughtUpWithLeader() bool
	// LeaderName returns the name of the leading monitor, or "" while none is known.
	LeaderName() string
	// Term returns Raft's current term.
	Term() uint64
	// TransferLeadership transfers the leadership to the named monitor.
	TransferLeadership(ctx context.Context, to string) error
}

// Membership is the set of monitors. Its methods may be called concurrently.
type Membership interface {
	// Statuses describes all monitors, including this one.
	Statuses(leader string) []wire.MonitorStatus
	// WitnessStatus describes the bucket, and reports whether one votes.
	WitnessStatus() (wire.MonitorStatus, bool)
	// Addresses returns the host:port of each monitor in the registry.
	Addresses() []string
	// QueryHeartbeatAges asks the other monitors for the age of each node's last heartbeat. It calls report for each
	// answer.
	QueryHeartbeatAges(ctx context.Context, report func(peer string, ago map[string]time.Duration))
	// UnreachedBy returns the last known [Coordinator.Unreached] of another monitor, if that leads.
	UnreachedBy(monitor string) map[string]protocol.Incarnation
	// CheckJoined returns an error if this monitor is still waiting to join a registry.
	CheckJoined() error
	// CheckCanStore returns an error if a monitor's disk or the witness keeps the registry from changing.
	CheckCanStore(leader string) error
	// IsVoter reports whether this monitor counts for the majority, as far as it knows.
	IsVoter() bool
	// CheckInBucket returns an error while the bucket responds, but its object does not list this monitor.
	CheckInBucket() error
}

// Options are the dependencies of a coordinator.
type Options struct {
	Name       string // this monitor's name
	Store      Store
	Membership Membership
	Config     failover.Config
	Dial       func(ctx context.Context, network, address string) (net.Conn, error)
	// Reaches reports whether the process at an address answers on a new connection. It derives its timeout from
	// the settings. If it is nil, nodes are not checked in this way.
	Reaches func(ctx context.Context, address string, settings protocol.Settings) bool
	// DiskErr returns why the store's disk cannot be written, or nil. It must not block.
	DiskErr func() error
	// RaiseLevel raises the cluster's feature level, if all monitors still know it.
	RaiseLevel func(ctx context.Context, to protocol.FeatureLevel) error

	// OnRegistry receives each state of the registry that the coordinator reads, once the cluster is founded.
	// OnHeartbeat receives each heartbeat of a registered node, and may be nil. Both run with the coordinator's mutex
	// held, so they must not block or submit an event.
	OnRegistry  func(registry.Registry)
	OnHeartbeat func(*wire.Heartbeat)

	// BeforeEvent is called before each event, without the mutex. It may block, and may be nil.
	BeforeEvent func()

	Metrics *Metrics
	Log     zerolog.Logger
}

// Coordinator runs the monitor's rules. Its exported methods may be called concurrently.
//
// The rules are not safe for concurrent use, and events come from many goroutines. An event loop would cost a
// goroutine switch for every heartbeat. So there is none: the goroutine that has an event takes mu and runs
// [Coordinator.step] itself. Run only adds the events that have no other goroutine: the timer, a change of the
// registry, and the periodic check of the nodes.
//
// A step never waits for the network or for a write to the disk, because heartbeats would queue up behind it and
// healthy nodes would look dead. A decision that needs either starts a worker goroutine, whose result comes back as
// another event. Reads and writes of clients do not take mu: they use the published [snapshot].
//
// The rules see only states of the registry that were current. While the store replays its log, reg keeps its last
// value, and the nodes get an empty assignment.
//
// With many maps, a step can be expensive. Reading the registry, a tick and a snapshot each look at all maps, and a
// failover of a thousand maps changes the registry hundreds of times. Doing all three for each change would starve
// the heartbeats. So an event always reaches the rules at once, but the expensive work is paced:
//   - The registry is read again no earlier than nextRefresh. Only orders and status requests ignore that pause.
//   - A step ticks and publishes no earlier than pauseUntil, which is at most maxPause away.
//   - Work that was put off is not lost. It stays marked in registryDirty, needsPublish or the rules' TickDue, and
//     the step sets the timer to come back for it.
//
// In a small cluster the pauses are zero or a few microseconds. pkg/protocol/DESIGN.md has the rules in section 11,
// and what many maps change in section 12.
type Coordinator struct {
	opts   Options
	log    zerolog.Logger
	caller *caller

	started chan struct{} // closed when Run has started
	done    chan struct{} // closed when Run accepts no more events
	// workers counts the short goroutines of probes, pushes and the like. They are started only with mu held and
	// stopped false, so Run can wait for all of them.
	workers sync.WaitGroup
	// reachResponded wakes [Coordinator.review] after a node has answered a reach check.
	reachResponded wake.Signal

	// These three fields take news from callers that must not wait for mu. The next step picks it up.
	registryDirty atomic.Bool    // the registry or its leader has changed since the last refresh
	reopenings    chan reopening // see Reopened
	wakeRun       wake.Notifier  // makes Run do a step, in case no other event comes

	// These fields are written with mu held, and read without it. The values are replaced, never modified.
	published         atomic.Pointer[snapshot]
	assignment        atomic.Pointer[wire.Assignment] // reg in the form that nodes receive
	relayedAssignment atomic.Pointer[wire.Assignment] // the same, as a monitor sends it that does not lead
	emptyAssignment   *wire.Assignment                // constant; sent while this monitor may be out of date

	mu      sync.Mutex      // guards the fields below
	ctx     context.Context // Run's context; set once, before any worker starts
	stopped bool
	rules   *failover.Monitor

	reg        registry.Registry // the state of the registry that the rules have
	leading    bool              // this monitor leads, and reg holds all earlier commands
	catchingUp bool              // the store was not current at the last refresh, so reg may be old

	latestConn    map[string]any                // by node: the connection of its newest heartbeat
	connOwners    map[any]connOwner             // by connection: the node that sends heartbeats on it
	heartbeats    map[string]*receivedHeartbeat // by node: its newest heartbeat, for the status
	pushes        map[string]*pushState         // by node: the pushes under way
	adminRequests map[uint64]chan adminResult   // by order number: where ChangePrimary waits
	nextChecked   string                        // the node with which the next checkNodes begins

	timer        *time.Timer // makes Run tick
	timerAt      time.Time   // when the timer fires
	needsPublish bool        // the published snapshot may be out of date
	nextRefresh  time.Time   // the earliest time at which a step reads the registry again
	pauseUntil   time.Time   // the earliest time at which a step ticks and publishes again
}

// New returns a coordinator. [Coordinator.Run] starts it.
func New(o Options) *Coordinator {
	c := &Coordinator{
		opts:            o,
		log:             o.Log,
		caller:          newCaller(o.Dial),
		started:         make(chan struct{}),
		done:            make(chan struct{}),
		reopenings:      make(chan reopening, protocol.MaxMaps),
		wakeRun:         wake.NewNotifier(),
		emptyAssignment: &wire.Assignment{V: wire.Format},
		latestConn:      map[string]any{},
		connOwners:      map[any]connOwner{},
		heartbeats:      map[string]*receivedHeartbeat{},
		pushes:          map[string]*pushState{},
		adminRequests:   map[uint64]chan adminResult{},
	}
	c.published.Store(&snapshot{changed: make(chan struct{}), eventsChanged: make(chan struct{})})
	c.assignment.Store(c.emptyAssignment)
	c.relayedAssignment.Store(c.emptyAssignment)
	return c
}

// Run runs the rules until ctx ends, and then waits for its workers. It must be called once, and always returns
// nil.
func (c *Coordinator) Run(ctx context.Context) error {
	defer c.caller.closeIdleConnections()
	defer c.workers.Wait()
	defer c.stop()
	c.start(ctx)
	defer c.timer.Stop()
	check := time.NewTimer(wake.Until(failover.ReachInterval))
	defer check.Stop()
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-c.wakeRun:
			if !c.postponeRefresh() {
				c.step(func(time.Time) {}) // Every step picks up the news by itself.
			}
		case <-c.timer.C:
			c.step(c.tick)
		case <-check.C:
			c.step(c.checkNodes)
			c.step(func(time.Time) { c.updateMonitorLevel() })
			check.Reset(wake.Until(failover.ReachInterval))
		}
	}
}

// start creates the rules, reads the registry for the first time, and lets waiting events in.
func (c *Coordinator) start(ctx context.Context) {
	now := time.Now()
	c.mu.Lock()
	defer c.mu.Unlock()
	c.ctx, c.timer = ctx, time.NewTimer(0)
	c.rules = failover.New(c.opts.Config, c.reg, now)
	c.refresh(now)
	close(c.started)
}

// stop refuses all later events, and ends the subscriptions.
func (c *Coordinator) stop() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.stopped = true
	c.publishEnd()
	close(c.done)
}

// RegistryChanged reports that the registry has a new state, or that this monitor has gained or lost the
// leadership. It does not block.
func (c *Coordinator) RegistryChanged() {
	c.registryDirty.Store(true)
	c.wakeRun.Notify()
}

// RunEvent runs fn as one event of the rules, which have the newest state of the registry. fn runs with the
// coordinator's mutex held: it must not block, and must not keep m. After the coordinator has stopped, RunEvent
// returns [ErrStopped] and does not run fn.
func (c *Coordinator) RunEvent(fn func(m *failover.Monitor, now time.Time)) error {
	return c.submitFresh(func(now time.Time) { fn(c.rules, now) })
}

// submitFresh is submit for orders and status requests. It reads the registry first, even during the pause, so that
// an operator sees the result of the previous order.
func (c *Coordinator) submitFresh(fn func(now time.Time)) error {
	return c.submit(func(now time.Time) {
		c.refreshIfChanged(now)
		fn(now)
	})
}

// submit runs fn as one event, with c.mu held. It waits until Run has started, and returns [ErrStopped] after Run
// has ended.
func (c *Coordinator) submit(fn func(now time.Time)) error {
	select {
	case <-c.started:
	case <-c.done:
	}
	if !c.step(fn) {
		return ErrStopped
	}
	return nil
}

// submitOrDrop is submit for events that no longer matter once the coordinator has stopped.
func (c *Coordinator) submitOrDrop(fn func(now time.Time)) { _ = c.submit(fn) }

// step takes c.mu, runs one event, and starts the work that the rules decide on. After Run has ended, it does
// nothing and returns false. [Coordinator] explains the pauses.
func (c *Coordinator) step(event func(now time.Time)) bool {
	if c.opts.BeforeEvent != nil {
		c.opts.BeforeEvent()
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.stopped {
		return false
	}
	now := time.Now()
	c.rules.Awake(now)
	// Read the registry before the event: a heartbeat may refer to a configuration that the rules do not have yet.
	// This cannot be left to Run, which may still be waiting for the mutex. During the pause a heartbeat can overtake
	// the registry all the same. The rules then wait for the configuration that the node reports.
	if !now.Before(c.nextRefresh) {
		c.refreshIfChanged(now)
	}
	for range len(c.reopenings) {
		r := <-c.reopenings
		c.rules.Responded(r.id, r.Target.Epoch, r.First, r.Held, now)
	}
	event(now)
	due := c.rules.TickDue()
	if due && !now.Before(c.pauseUntil) {
		c.tick(now)
	}
	c.runEffects(c.ctx)
	if c.needsPublish && !now.Before(c.pauseUntil) {
		c.publish()
		pause := pausePerNodeAndMap * time.Duration(len(c.reg.Nodes)*max(1, len(c.reg.Maps)))
		c.pauseUntil = time.Now().Add(min(maxPause, pause))
	}
	// If a change of the registry is still unread, the timer must come back for it.
	c.needsPublish = c.needsPublish || c.registryDirty.Load()
	c.armTimer(now, due || c.needsPublish)
	return true
}

// tick lets the rules decide about all maps. The caller holds c.mu.
func (c *Coordinator) tick(now time.Time) {
	c.rules.Tick(now)
	c.needsPublish = true
}

// armTimer sets the timer to the rules' next deadline, or sooner if work was put off, but never into the pause. due
// says that the deadline may have moved closer. The caller holds c.mu.
func (c *Coordinator) armTimer(now time.Time, due bool) {
	if !due && c.timerAt.Sub(now) > rearmWindow {
		return
	}
	c.timerAt = c.rules.NextTick()
	if c.rules.TickDue() || c.needsPublish {
		c.timerAt = now.Add(minTickDelay)
	}
	if c.timerAt.Before(c.pauseUntil) {
		c.timerAt = c.pauseUntil
	}
	c.timer.Reset(max(0, c.timerAt.Sub(now)))
}

// postponeRefresh reports whether Run should skip the step for a change of the registry, because the pause lasts
// for at least minTickDelay. It then sets the timer to the end of the pause, where one step reads all changes
// together.
func (c *Coordinator) postponeRefresh() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	now := time.Now()
	if c.pauseUntil.Sub(now) < minTickDelay {
		return false
	}
	c.timerAt = c.pauseUntil
	c.timer.Reset(c.timerAt.Sub(now))
	return true
}

// refreshIfChanged calls refresh if the registry has changed, or if the store has caught up. Catching up need not
// change the state, so RegistryChanged may not report it. The caller holds c.mu.
func (c *Coordinator) refreshIfChanged(now time.Time) {
	if c.registryDirty.Swap(false) || (c.catchingUp && c.storeIsCurrent()) {
		c.refresh(now)
		c.nextRefresh = time.Now().Add(c.assignment.Load().MinInterval())
	}
}

// refresh reads the registry's newest state, gives it to the rules, and publishes it. The leader also pushes it to
// the nodes if they need it at once. The caller holds c.mu.
func (c *Coordinator) refresh(now time.Time) {
	before := c.reg
	wasLeading := c.leading
	c.leading = c.opts.Store.IsLeader()
	// The order matters. A state that was read before the check could be one from the replay of the log.
	c.catchingUp = !c.storeIsCurrent()
	if !c.catchingUp {
		c.reg = c.opts.Store.State()
	}
	a := assignmentOf(c.reg)
	a.Leads = c.leading
	a.Monitors = c.opts.Membership.Addresses()
	c.assignment.Store(a)
	relayed := *a
	relayed.Leads = false
	c.relayedAssignment.Store(&relayed)
	c.needsPublish = true
	c.updateMonitorLevel()
	c.rules.SetRegistry(c.reg, now)
	c.rules.SetLeader(c.leading, now)
	push := (c.leading && !wasLeading) ||
		!slices.Equal(c.reg.Dropped, before.Dropped) ||
		c.reg.Users.Version != before.Users.Version
	for id, cfg := range c.reg.Maps {
		push = push || cfg.Version != before.Maps[id].Version
	}
	c.publish()
	if c.reg.Cluster != "" { // Until then, the settings of the command line apply.
		c.opts.OnRegistry(c.reg)
	}
	if push && c.leading {
		for name := range c.reg.Nodes {
			c.pushTo(name)
		}
	}
}

// storeIsCurrent reports whether the store's state is recent. While this monitor replays its log or knows no
// leader, the state may be old, and the rules must not get it.
func (c *Coordinator) storeIsCurrent() bool {
	return c.opts.Store.IsLeader() || c.opts.Store.CaughtUpWithLeader()
}
