// Package consensus keeps the monitors in agreement on the record of nodes, maps and settings,
// [registry.Store]. [Store] is this monitor's copy: a Raft state machine with its log in the
// monitor's data directory. A single monitor is a cluster of one voter. [Membership] creates the
// registry together with the other monitors, joins it as a new voter after a disk was lost, and
// forwards requests to the leader.
//
// A command is acknowledged after a majority has written it to disk. Every returned state
// contains only such commands.
package consensus

import (
	"context"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/raft"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/wire"
)

// ApplyTimeout bounds [Store.Apply] if the context allows more.
const ApplyTimeout = 2 * time.Second

// The errors of [Store.Apply], besides refusals.
var (
	// ErrNotLeader means that another monitor leads, or none. The command was not applied.
	ErrNotLeader error = problem.Errorf(problem.NoLeader, "this monitor does not lead the registry")
	// ErrOutcomeUnknown means that the command may have been applied, or may still be.
	ErrOutcomeUnknown error = problem.Errorf(problem.OutcomeUnknown, "the registry may or may not have applied the change: check client -status before you repeat the order")
	// ErrClosed means that the registry has been closed. The command was not applied.
	ErrClosed error = problem.Errorf(problem.Overloaded, "the registry is closed")
)

// commandsAtOnce bounds the commands in one write to the log, and in one new state. A failover has several
// commands for each map.
const commandsAtOnce = 256

// leadRetry is the pause between a new leader's attempts to apply the earlier log.
const leadRetry = 50 * time.Millisecond

// Store is an open registry. All methods may be called concurrently.
type Store struct {
	opt      Options
	identity identity
	machine  *machine
	raft     *raft.Raft
	store    *logStore
	leads    atomic.Bool
	known    atomic.Pointer[map[string]wire.Held] // replaced, never changed
	commands atomic.Pointer[lastCommand]          // replaced, never changed

	link      *link
	transport *paced

	changed wake.Bell          // wakes spread
	stop    context.CancelFunc // ends the two goroutines below
	watched sync.WaitGroup     // watch and spread

	mu      sync.Mutex // guards closed and pending.Add
	closed  bool
	pending sync.WaitGroup // futures that Raft has not answered yet
}

// Open opens the registry in o.Dir, or creates it. It fails if another process uses the
// directory, if the directory belongs to another monitor, or if a file is damaged. It never
// repairs a file by dropping data. If the log or a snapshot that it needs is missing, Open sets
// the rest aside and continues as a new monitor. It does not wait for a leader.
func Open(ctx context.Context, o Options) (*Store, error) {
	o = o.withDefaults()
	if err := o.validate(); err != nil {
		return nil, fmt.Errorf("open registry: %w", err)
	}
	store, err := openWhole(ctx, o)
	if err != nil {
		return nil, fmt.Errorf("open registry: %w", err)
	}
	r := &Store{opt: o, store: store, changed: wake.NewBell()}
	r.machine = newMachine(o.Program, func(state registry.Registry) {
		r.changed.Ring()
		o.OnChange(state)
	})
	store.pause = func() time.Duration { return writePause(len(r.State().Maps)) }
	// The libraries may panic on a damaged file.
	if err := guard(r.start); err != nil {
		return nil, fmt.Errorf("open registry in %s: %w", o.Dir, errors.Join(err, store.Close()))
	}
	watch, stop := context.WithCancel(context.Background())
	r.stop = stop
	r.watched.Go(func() { r.watch(watch) })
	r.watched.Go(func() { r.spread(watch) })
	return r, nil
}

// start reads the directory and starts Raft.
func (r *Store) start() (err error) {
	if err := checkLog(r.store, r.opt.Program); err != nil {
		return err
	}
	if r.identity, err = openIdentity(r.opt, r.store); err != nil {
		return err
	}
	if err := r.loadKnown(); err != nil {
		return err
	}
	logger := raftLogger(r.opt.Log)
	snapshots, err := openSnapshots(r.opt)
	if err != nil {
		return err
	}
	conf := raftConfig(r.identity.raftID())
	conf.Logger = logger
	r.link = newLink(r.opt, r.identity.raftID())
	r.transport = r.link.transport(logger)
	if len(r.opt.Peers) > 1 {
		err = forgetHalfBirth(r.store)
	} else {
		err = bootstrap(conf, r.store, snapshots, r.transport)
	}
	if err == nil {
		r.raft, err = raft.NewRaft(conf, r.machine, r.store, r.store, snapshots, r.transport)
		err = errors.Join(err, r.machine.err())
	}
	if err != nil {
		_ = r.transport.Close()
		return fmt.Errorf("start raft: %w", err)
	}
	return nil
}

func raftConfig(id raft.ServerID) *raft.Config {
	conf := raft.DefaultConfig()
	conf.LocalID = id
	conf.HeartbeatTimeout = heartbeatTimeout
	conf.ElectionTimeout = electionTimeout
	conf.LeaderLeaseTimeout = leaseTimeout
	conf.CommitTimeout = commitTimeout
	conf.MaxAppendEntries = commandsAtOnce
	conf.SnapshotThreshold = snapshotEvery
	conf.TrailingLogs = trailingLogs
	conf.NoLegacyTelemetry = true
	return conf
}

// writePause returns the least time between two writes to the log: 1 ms for each 50 maps. Each write is followed by
// a copy of all maps. Without the pause, a failover of hundreds of maps would have as many writes.
func writePause(maps int) time.Duration { return time.Duration(maps/50) * time.Millisecond }

// Close stops Raft and releases the directory. It first waits until pending commands are
// answered.
func (r *Store) Close() error {
	r.mu.Lock()
	again := r.closed
	r.closed = true
	r.mu.Unlock()
	if again {
		return nil
	}
	r.stop()
	r.watched.Wait()
	// Wait before the shutdown: Raft never answers a future that waits for the state machine
	// when it stops.
	r.pending.Wait()
	ended := r.raft.Shutdown()
	_ = r.transport.Close() // so that no call waits for an answer
	return errors.Join(ended.Error(), r.store.Close())
}

// Failed is closed if a committed command cannot be read; [Store.Err] returns the reason.
// The state stays as it was before that command, and the process must end.
func (r *Store) Failed() <-chan struct{} { return r.machine.failed }

// Err returns why the registry failed, or nil.
func (r *Store) Err() error { return r.machine.err() }

// Link accepts the connections of other monitors' registries.
func (r *Store) Link() http.Handler { return r.link }

// State returns the newest applied state, which must not be modified. It never blocks. Its
// Cluster is empty until the registry has been created.
func (r *Store) State() registry.Registry { return *r.machine.state.Load() }

// Leader returns true while this monitor leads and has applied all earlier commands.
func (r *Store) Leader() bool { return r.leads.Load() }

// LeaderName returns the name of the monitor that leads, or "" while none is known.
func (r *Store) LeaderName() string {
	_, id := r.raft.LeaderWithID()
	return monitorName(id)
}

// leaderAddress returns the leading monitor's host:port, or "".
func (r *Store) leaderAddress() string {
	address, _ := r.raft.LeaderWithID()
	return hostPort(address)
}

// Term returns Raft's current term.
func (r *Store) Term() uint64 { return r.raft.CurrentTerm() }

// Informed returns true if this monitor follows a live leader, and its state holds every
// command that it knows to be committed. Raft's own count of applied entries is too early: it
// includes entries that still wait for the state machine.
func (r *Store) Informed() bool {
	_, leader := r.raft.LeaderWithID()
	committed := r.raft.CommitIndex()
	return r.raft.State() == raft.Follower && leader != "" && committed > 0 &&
		r.machine.applied.Load() >= r.lastCommand(committed)
}

// lastCommand is the newest command at or before an entry of the log.
type lastCommand struct{ entry, command uint64 }

// lastCommand returns the index of the newest command at or before an entry of the log. It
// returns 0 if that command is in a snapshot, which the state always includes.
func (r *Store) lastCommand(entry uint64) uint64 {
	if known := r.commands.Load(); known != nil && known.entry == entry {
		return known.command
	}
	snapshot, _ := strconv.ParseUint(r.raft.Stats()["last_snapshot_index"], 10, 64)
	found := lastCommand{entry: entry}
	for i := entry; i > snapshot; i-- {
		var l raft.Log
		if r.store.GetLog(i, &l) != nil {
			break // truncated after a newer snapshot
		}
		if l.Type == raft.LogCommand {
			found.command = i
			break
		}
	}
	r.commands.Store(&found)
	return found.command
}

// Apply applies c and returns the state right after it. It sets a zero c.At to the current
// time, and waits at most [ApplyTimeout].
//
// After a command of a failover, the state may also have later ones of these: see [registry.FirstBatch].
//
// If the registry refused the command, the error says why in a [problem.Error]. Otherwise the error
// wraps [ErrNotLeader], [ErrClosed] or [ErrOutcomeUnknown].
// After a timeout the outcome is unknown too.
func (r *Store) Apply(ctx context.Context, c registry.Command) (registry.Registry, error) {
	if c.At.IsZero() {
		c.At = time.Now()
	}
	data, err := encodeCommand(c)
	if err != nil {
		return r.State(), fmt.Errorf("apply command: %w", err)
	}
	ctx, cancel := context.WithTimeout(ctx, ApplyTimeout)
	defer cancel()
	var answer any
	err = r.await(ctx, func(timeout time.Duration) raft.Future {
		return r.raft.Apply(data, timeout)
	}, func(f raft.Future) {
		answer = f.(raft.ApplyFuture).Response()
	})
	if err != nil {
		return r.State(), fmt.Errorf("apply command: %w", err)
	}
	out := answer.(outcome)
	switch {
	case out.err != nil:
		return out.state, fmt.Errorf("apply command: %w", out.err)
	case out.refusal != nil:
		return out.state, out.refusal
	}
	return out.state, nil
}

// await calls Raft and waits for its answer until ctx ends. use is called with the answered
// future before await returns, but not after an error.
func (r *Store) await(ctx context.Context, ask func(time.Duration) raft.Future, use func(raft.Future)) error {
	if err := ctx.Err(); err != nil {
		return err
	}
	if !r.begin() {
		return ErrClosed
	}
	timeout := ApplyTimeout
	if deadline, ok := ctx.Deadline(); ok {
		timeout = max(time.Until(deadline), time.Nanosecond) // 0 would wait forever
	}
	type answered struct {
		future raft.Future
		err    error
	}
	done := make(chan answered, 1)
	go func() {
		defer r.pending.Done()
		f := ask(timeout)
		done <- answered{f, f.Error()}
	}()
	select {
	case a := <-done:
		if a.err != nil {
			return translate(a.err)
		}
		use(a.future)
		return nil
	case <-ctx.Done():
		return fmt.Errorf("%w: %w", ErrOutcomeUnknown, ctx.Err())
	}
}

// begin counts a pending request. It returns false if the registry is closed.
func (r *Store) begin() bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.closed {
		return false
	}
	r.pending.Add(1)
	return true
}

// translate maps Raft's errors to those of this package.
func translate(err error) error {
	switch {
	case errors.Is(err, raft.ErrNotLeader), errors.Is(err, raft.ErrLeadershipTransferInProgress):
		return ErrNotLeader
	case errors.Is(err, raft.ErrEnqueueTimeout):
		return fmt.Errorf("%w: it took no command in time", ErrNotLeader)
	case errors.Is(err, raft.ErrRaftShutdown):
		return ErrClosed
	}
	// The leadership was lost, or the disk failed, while the command was pending.
	return fmt.Errorf("%w: %w", ErrOutcomeUnknown, err)
}

// watch tracks the leadership until ctx ends or the registry fails.
func (r *Store) watch(ctx context.Context) {
	defer r.setLeads(false)
	for {
		select {
		case <-ctx.Done():
			return
		case <-r.machine.failed:
			r.opt.Log.Error().Err(r.machine.err()).Msg("registry failed")
			return
		case leads := <-r.raft.LeaderCh():
			// Losing the leadership and winning it again may show only as a second "true".
			r.setLeads(false)
			r.setLeads(leads && r.takeOver(ctx))
		}
	}
}

// setLeads publishes a change of the leadership. Only watch calls it.
func (r *Store) setLeads(leads bool) {
	if r.leads.Swap(leads) != leads {
		r.opt.Log.Info().Bool("leads", leads).Uint64("term", r.Term()).Msg("registry leadership changed")
		r.opt.OnLeader(leads)
	}
}

// takeOver applies all earlier commands, and creates the cluster in an empty registry. It
// returns true if this monitor still leads afterwards.
func (r *Store) takeOver(ctx context.Context) bool {
	for r.raft.State() == raft.Leader && ctx.Err() == nil && r.machine.err() == nil {
		err := r.prepare(ctx)
		if err == nil {
			return true
		}
		r.opt.Log.Warn().Err(err).Msg("this monitor was elected, but cannot lead yet")
		select {
		case <-time.After(leadRetry):
		case <-ctx.Done():
		}
	}
	return false
}

func (r *Store) prepare(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, ApplyTimeout)
	defer cancel()
	err := r.await(ctx, r.raft.Barrier, func(raft.Future) {})
	switch {
	case err != nil:
		return fmt.Errorf("apply earlier commands: %w", err)
	case r.machine.err() != nil:
		return r.machine.err()
	}
	if r.State().Cluster == "" {
		if err := r.found(ctx); err != nil {
			return err
		}
	}
	return r.correctAddress(ctx)
}

// found sets the cluster id and the settings of an empty registry.
func (r *Store) found(ctx context.Context) error {
	id, err := randomID(r.opt.Rand)
	if err != nil {
		return fmt.Errorf("make a cluster id: %w", err)
	}
	_, err = r.Apply(ctx, registry.Command{Found: &registry.Found{Cluster: id, Settings: r.opt.Settings}})
	if problem.CodeOf(err) == problem.WrongCluster {
		return nil // an earlier attempt succeeded, but its answer was lost
	}
	if err != nil {
		return fmt.Errorf("found the cluster: %w", err)
	}
	r.opt.Log.Info().Str("cluster", id).Msg("cluster founded")
	return nil
}

// randomID returns 128 random bits as 32 hexadecimal digits.
func randomID(source io.Reader) (string, error) {
	var b [16]byte
	if _, err := io.ReadFull(source, b[:]); err != nil {
		return "", fmt.Errorf("read random bits: %w", err)
	}
	return hex.EncodeToString(b[:]), nil
}

// spread makes followers learn of each commit at once. Raft tells them that an entry is
// committed only with the next entry, or after the commit timeout. So each change is followed
// by an empty entry.
func (r *Store) spread(ctx context.Context) {
	for {
		select {
		case <-ctx.Done():
			return
		case <-r.changed:
		}
		if r.raft.State() != raft.Leader || len(r.raft.GetConfiguration().Configuration().Servers) < 2 {
			continue
		}
		bounded, cancel := context.WithTimeout(ctx, ApplyTimeout)
		if err := r.await(bounded, r.raft.Barrier, func(raft.Future) {}); err != nil {
			r.opt.Log.Debug().Err(err).Msg("followers learn of a change late")
		}
		cancel()
	}
}
