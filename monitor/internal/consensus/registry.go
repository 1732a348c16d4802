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
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/raft"

	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/wire"
)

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

// commandsAtOnce bounds the commands in one write to the log, and in one new state. A failover has several
// commands for each map.
const commandsAtOnce = 256

// writePause returns the least time between two writes to the log: 1 ms for each 50 maps. Each write is followed by
// a copy of all maps. Without the pause, a failover of hundreds of maps would have as many writes.
func writePause(maps int) time.Duration { return time.Duration(maps/50) * time.Millisecond }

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

// Term returns Raft's current term.
func (r *Store) Term() uint64 { return r.raft.CurrentTerm() }

// Failed is closed if a committed command cannot be read; [Store.Err] returns the reason.
// The state stays as it was before that command, and the process must end.
func (r *Store) Failed() <-chan struct{} { return r.machine.failed }

// Err returns why the registry failed, or nil.
func (r *Store) Err() error { return r.machine.err() }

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
