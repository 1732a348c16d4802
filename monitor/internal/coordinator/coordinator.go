// Package coordinator runs the monitor's rules ([failover.Monitor]). It feeds them
// heartbeats, probe results and time. It carries their decisions to the registry, and the
// registry's state to the nodes.
//
// There is no event loop: each caller runs the rules itself, under one mutex. That saves a
// goroutine switch for every heartbeat.
package coordinator

import (
	"context"
	"errors"
	"net"
	"net/http"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/rs/zerolog"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/failover"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/wire"
)

const (
	// tickAgain is the time until the next tick after the rules made a decision.
	tickAgain = time.Millisecond
	// tickPerNode bounds the rate of ticks. Each tick looks at all nodes for each map, so the
	// pause grows with their number.
	tickPerNode = 10 * time.Microsecond
	// longestPause bounds that pause. After a longer one the rules would take this process for
	// suspended.
	longestPause = 50 * time.Millisecond
	// armAhead avoids resetting the timer for every heartbeat. A heartbeat only moves deadlines
	// later, so the timer stays unless it fires within this time.
	armAhead = 40 * time.Millisecond
)

// ErrStopped is returned after the coordinator has stopped.
var ErrStopped = errors.New("the monitor is stopping")

// Registry is the replicated record of nodes, maps and settings. Its methods may be called
// concurrently.
type Registry interface {
	State() registry.Registry
	Apply(ctx context.Context, c registry.Command) (registry.Registry, error)
	// Leader returns true while this monitor leads and has applied all earlier commands.
	Leader() bool
	// Informed returns true while this monitor follows a live leader and has applied every
	// command that it knows to be committed.
	Informed() bool
	LeaderName() string
	Term() uint64
	// HandOver transfers the leadership to the named monitor.
	HandOver(ctx context.Context, to string) error
}

// Membership is the set of monitors. Its methods may be called concurrently.
type Membership interface {
	// Views describes all monitors, including this one.
	Views(leader string) []wire.MonitorView
	// Addresses returns the host:port of each monitor in the registry.
	Addresses() []string
	// AskHears asks the other monitors for the age of each node's last heartbeat. It calls
	// tell for each answer.
	AskHears(ctx context.Context, tell func(peer string, ago map[string]time.Duration))
	// Waiting returns why this monitor is in no registry yet; "" if it is in one.
	Waiting() string
	// Voter returns true if this monitor counts for the majority, as far as it knows.
	Voter() bool
}

// Options are the dependencies of a coordinator.
type Options struct {
	Name     string // of this monitor
	Address  string
	Registry Registry
	Config   failover.Config
	Dial     func(ctx context.Context, network, address string) (net.Conn, error)
	// Reaches returns true if the process at an address answers on a new connection. It takes
	// less than a second. nil: no process is asked.
	Reaches    func(ctx context.Context, address string) bool
	Membership Membership
	// Applied is called with the registry after each change, once it has a cluster. It must not
	// block.
	Applied func(registry.Registry)
	// Heard is called with each heartbeat of a registered node. It must not block. It may be nil.
	Heard func(*wire.Heartbeat)
	// Disk returns why the registry's disk cannot be written, or nil.
	Disk    func() error
	Metrics *Metrics
	Log     zerolog.Logger
}

// Coordinator runs the monitor's rules. Its exported methods may be called concurrently.
type Coordinator struct {
	opts Options
	log  zerolog.Logger
	agreed
	caller
	published

	begun chan struct{} // closed when Run has started
	done  chan struct{} // closed when Run accepts no more events
	// work has the goroutines of probes, pushes and the like. Each is short. They start with mu held,
	// before Run has ended, which waits for them.
	work sync.WaitGroup
	// registryMoved is set when the registry or its leader changed and refresh has not run
	// yet. changed wakes Run to call refresh; capacity 1.
	registryMoved atomic.Bool
	changed       wake.Bell
	reopened      chan reopened // for the next event: one of their own would judge all maps for each
	timer         *time.Timer   // fires at the rules' next deadline

	// The values behind these pointers are replaced, never modified.
	assignment atomic.Pointer[wire.Assignment] // the registry's state for the nodes
	relayed    atomic.Pointer[wire.Assignment] // the same, as a follower sends it
	none       *wire.Assignment                // empty: sent while this monitor may be out of date

	mu         sync.Mutex // guards the fields below
	ctx        context.Context
	stopped    bool
	monitor    *failover.Monitor
	reg        registry.Registry
	leads      bool           // this monitor leads, and reg holds all earlier commands
	behind     bool           // reg is old: the registry has not caught up yet
	current    map[string]any // by node: the connection of its newest heartbeat
	conns      map[any]sender
	heartbeats map[string]*received // by node: its newest heartbeat, for the status
	orders     map[uint64]chan result
	askNext    string             // the first node that askNodes asks next
	pushes     map[string]*pushes // by node: those under way
	stale      bool               // the published state needs an update
	timerAt    time.Time          // when the timer fires
	refreshAt  time.Time          // the earliest time at which a report reads the registry again
	notBefore  time.Time          // the earliest time of the next tick and published state
}

// New returns a coordinator. [Coordinator.Run] starts it.
func New(o Options) *Coordinator {
	c := &Coordinator{
		opts: o, log: o.Log, agreed: agreed{o.Registry}, caller: caller{probes: &http.Client{Transport: access.Transport(&http.Transport{DialContext: o.Dial, DisableKeepAlives: true, DisableCompression: true})}, client: &http.Client{Transport: access.Transport(&http.Transport{
			DialContext: o.Dial, DisableCompression: true, MaxIdleConnsPerHost: pushing, MaxConnsPerHost: pushing, IdleConnTimeout: time.Minute,
		})}},
		begun:      make(chan struct{}),
		done:       make(chan struct{}),
		changed:    wake.NewBell(),
		reopened:   make(chan reopened, protocol.MaxMaps),
		current:    map[string]any{},
		conns:      map[any]sender{},
		heartbeats: map[string]*received{},
		orders:     map[uint64]chan result{},
		pushes:     map[string]*pushes{},
	}
	c.latest.Store(&latest{changed: make(chan struct{}), news: make(chan struct{})})
	c.none = &wire.Assignment{V: wire.Format}
	c.assignment.Store(c.none)
	c.relayed.Store(c.none)
	return c
}

// Run runs the rules until ctx ends.
func (c *Coordinator) Run(ctx context.Context) error {
	defer c.probes.CloseIdleConnections()
	defer c.client.CloseIdleConnections()
	defer c.work.Wait()
	defer c.end()
	c.begin(ctx)
	defer c.timer.Stop()
	ask := time.NewTimer(wake.Until(failover.ReachEvery))
	defer ask.Stop()
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-c.changed:
			if !c.postponed() {
				c.step(func(time.Time) {})
			}
		case <-c.timer.C:
			c.step(c.tick)
		case <-ask.C:
			c.step(c.askNodes)
			ask.Reset(wake.Until(failover.ReachEvery))
		}
	}
}

func (c *Coordinator) begin(ctx context.Context) {
	now := time.Now()
	c.mu.Lock()
	defer c.mu.Unlock()
	c.ctx, c.timer = ctx, time.NewTimer(0)
	c.monitor = failover.New(c.opts.Config, c.reg, now)
	c.refresh(now)
	close(c.begun)
}

// end refuses all later events.
func (c *Coordinator) end() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.stopped = true
	c.publishEnd()
	close(c.done)
}

// RegistryChanged reports a new state of the registry, or a new leader. It does not block.
func (c *Coordinator) RegistryChanged() {
	c.registryMoved.Store(true)
	c.changed.Ring()
}

// Event runs fn as one event of the rules. fn must not block.
func (c *Coordinator) Event(fn func(m *failover.Monitor, now time.Time)) error {
	return c.do(func(now time.Time) { fn(c.monitor, now) })
}

// do is report for an order or a question: fn sees the newest state of the registry.
func (c *Coordinator) do(fn func(now time.Time)) error {
	return c.report(func(now time.Time) {
		c.readRegistry(now)
		fn(now)
	})
}

// report runs fn as one event, with the mutex held. It waits until Run has started, and returns
// [ErrStopped] after Run has ended.
func (c *Coordinator) report(fn func(now time.Time)) error {
	select {
	case <-c.begun:
	case <-c.done:
	}
	if !c.step(fn) {
		return ErrStopped
	}
	return nil
}

// notify is report for events that a stopped coordinator may drop.
func (c *Coordinator) notify(fn func(now time.Time)) { _ = c.report(fn) }

// step runs one event and carries out the decisions that follow. It returns false after Run has
// ended.
func (c *Coordinator) step(event func(now time.Time)) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.stopped {
		return false
	}
	now := time.Now()
	c.monitor.Awake(now)
	// Read the registry first: a node's heartbeat may refer to a record that this monitor has
	// not read yet. Waking Run is not enough, because Run may be waiting for the mutex.
	// With many maps that takes so long that heartbeats would queue up, so it has a pause. The rules
	// wait for a record that a node already has.
	if !now.Before(c.refreshAt) {
		c.readRegistry(now)
	}
	for range len(c.reopened) {
		r := <-c.reopened
		c.monitor.Answered(r.id, r.Target.Epoch, r.First, r.Held, now)
	}
	event(now)
	due := c.monitor.TickDue()
	if due && !now.Before(c.notBefore) {
		c.tick(now)
	}
	c.carryOut(c.ctx)
	if c.stale && !now.Before(c.notBefore) {
		c.publish()
		c.notBefore = time.Now().Add(min(longestPause, tickPerNode*time.Duration(len(c.reg.Nodes)*max(1, len(c.reg.Maps)))))
	}
	c.stale = c.stale || c.registryMoved.Load() // the timer comes back for it
	c.arm(now, due || c.stale)
	return true
}

// tick runs the rules that depend on time alone.
func (c *Coordinator) tick(now time.Time) {
	c.monitor.Tick(now)
	c.stale = true
}

// arm sets the timer to the rules' next deadline. c.mu is held.
func (c *Coordinator) arm(now time.Time, due bool) {
	if !due && c.timerAt.Sub(now) > armAhead {
		return
	}
	c.timerAt = c.monitor.NextTick()
	if c.monitor.TickDue() || c.stale {
		c.timerAt = now.Add(tickAgain)
	}
	if c.timerAt.Before(c.notBefore) {
		c.timerAt = c.notBefore
	}
	c.timer.Reset(max(0, c.timerAt.Sub(now)))
}

// postponed makes the timer read the registry's next state, if the pause after the last tick is not
// over. A failover of many maps changes the registry hundreds of times, and each state has all maps.
func (c *Coordinator) postponed() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	now := time.Now()
	if c.notBefore.Sub(now) < tickAgain {
		return false
	}
	c.timerAt = c.notBefore
	c.timer.Reset(c.timerAt.Sub(now))
	return true
}

// readRegistry reads the registry's state if there is a newer one. c.mu is held.
func (c *Coordinator) readRegistry(now time.Time) {
	if c.registryMoved.Swap(false) || c.behind && c.caughtUp() {
		c.refresh(now)
		c.refreshAt = time.Now().Add(c.assignment.Load().Pause())
	}
}

// refresh reads the registry's newest state, and sends it to the nodes if a map record or a user
// changed.
// c.mu is held.
func (c *Coordinator) refresh(now time.Time) {
	before := c.reg
	led := c.leads
	c.leads = c.opts.Registry.Leader()
	// Read the state after caughtUp: then it holds everything that caughtUp vouched for.
	if c.behind = !c.caughtUp(); !c.behind {
		c.reg = c.opts.Registry.State()
	}
	a := assignmentOf(c.reg)
	a.Leads = c.leads
	a.Monitors = c.opts.Membership.Addresses()
	c.assignment.Store(a)
	other := *a
	other.Leads = false
	c.relayed.Store(&other)
	c.stale = true
	c.monitor.Registry(c.reg, now)
	c.monitor.Lead(c.leads, now)
	push := c.leads && !led || !slices.Equal(c.reg.Dropped, before.Dropped) || c.reg.Users.Version != before.Users.Version
	for id, rec := range c.reg.Maps {
		push = push || rec.Version != before.Maps[id].Version
	}
	c.publish()
	if c.reg.Cluster != "" { // earlier, the settings of the command line apply
		c.opts.Applied(c.reg)
	}
	if push && c.leads {
		for name := range c.reg.Nodes {
			c.pushTo(name)
		}
	}
}

// agreed answers from what the monitors have agreed on, without the rules.
type agreed struct{ registry Registry }

// caughtUp returns true if the registry's state is recent. While this monitor replays its log,
// the state is old, and the rules must not use it.
func (a agreed) caughtUp() bool { return a.registry.Leader() || a.registry.Informed() }
