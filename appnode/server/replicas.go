package server

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/rs/zerolog"

	"understudy.example/appnode/internal/datadir"
	"understudy.example/appnode/internal/journal"
	"understudy.example/appnode/internal/replica"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/replication"
	"understudy.example/pkg/sys/disk"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/wire"
)

// maxConcurrentOpens bounds the journals that are opened at the same time.
const maxConcurrentOpens = 16

// replicaManagerOptions are the settings of a [replicaManager].
type replicaManagerOptions struct {
	Dir          *datadir.Dir
	Files        disk.FS
	NoSync       bool  // the journals do not sync their writes
	SegmentBytes int64 // the size of one file of a journal; 0 means the default
	// Replica has the options that all replicas have in common.
	Replica replica.Options
	// Profile is used if the default map is created on this node.
	Profile []byte
	// Changed is called when replicas may have been opened or stopped. It must not block.
	Changed func()
	Log     zerolog.Logger
}

// localReplica is this node's copy of one map: its journal, and the replica that runs on it. A copy whose journal cannot
// be used has neither. The exported fields do not change once the copy is in a [replicaManager].
type localReplica struct {
	ID   protocol.MapID
	Name string
	// Replica is nil if the journal cannot be used. Corrupt then says why.
	Replica *replica.Replica
	Corrupt string

	journal *journal.Journal
	stop    context.CancelFunc // stops the replica; only [replicaManager.Run] uses it
	done    chan struct{}      // is closed when the replica has ended

	// A corrupt copy has no replica that could follow its configurations. latestVersion is the highest version
	// that has arrived for it. excluded becomes true when the in-sync set no longer contains it.
	latestVersion atomic.Uint64
	excluded      atomic.Bool

	// confirmation is the primary's evidence that other nodes have the map. [node.confirmStrays] stores it, and
	// [replicaManager.release] takes it.
	confirmation atomic.Pointer[replication.Confirmation]
	// loggedKept is true once the log has said why a spare copy is kept. Only [node.confirmAt] uses it.
	loggedKept bool
}

func (c *localReplica) close() error {
	if c.journal == nil {
		return nil
	}
	return c.journal.Close()
}

// replicaManager owns the set of copies on this node, and runs one replica for each. Its methods may be called
// concurrently, except where they say otherwise.
//
// A copy is opened at the start if the data directory has it, and later when a configuration wants one here. The
// obvious rule for the other direction would be to delete whatever the registry does not assign to this node. That
// rule loses data: the registry may be an old backup, and the nodes that it lists may all be gone. So a copy
// leaves the set only on positive evidence, in one of three ways:
//
//   - The registry lists the map as dropped. The data is deleted.
//   - The map's primary has confirmed that enough other nodes have it. release.go describes that.
//   - The journal is corrupt, and the leading monitor's in-sync set no longer contains this node. The data is set
//     aside, and the copy starts empty. If it did so earlier, one power cut could empty all copies in sync.
//
// Only the goroutine [replicaManager.Run] changes the set after [openReplicas], so opening, stopping and deleting never
// overlap for one map. It publishes each change as a new Go map in byID, which requests read without a lock. A
// reader may therefore hold a copy whose replica has just been stopped.
//
// [replicaManager.Assign] runs on the goroutine that received an assignment. It passes the configurations straight to
// the running replicas, so that a failover of one map does not wait while Run opens the journal of another. For
// all other work it stores the assignment and wakes Run, which compares the set with the newest assignment. The
// mutex guards only that pointer, and is never held while the disk is used.
//
// See "Which copy counts" and "Creating and dropping" in pkg/protocol/DESIGN.md.
type replicaManager struct {
	opts replicaManagerOptions
	byID atomic.Pointer[map[protocol.MapID]*localReplica] // replaced, never modified

	// reconcileNeeded wakes Run, because there may be copies to open, stop or delete.
	reconcileNeeded wake.Notifier
	// straysFound wakes [node.confirmStrays], because there are copies that the registry does not need.
	straysFound wake.Notifier
	// fatal carries the first error of a replica to Run, which stops the node. Its capacity is 1.
	fatal chan error

	mu     sync.Mutex       // guards newest
	latest *wire.Assignment // nil until the first one arrives
}

// openReplicas reads the journals of all maps in the data directory. [replicaManager.Run] starts their replicas.
func openReplicas(o replicaManagerOptions) (*replicaManager, error) {
	m := &replicaManager{opts: o, reconcileNeeded: wake.NewNotifier(), straysFound: wake.NewNotifier(), fatal: make(chan error, 1)}
	m.byID.Store(&map[protocol.MapID]*localReplica{})
	ids := slices.Sorted(maps.Keys(o.Dir.Maps()))
	opened, err := openEach(ids, func(id protocol.MapID) (*localReplica, error) {
		return m.open(id, o.Dir.Maps()[id], true)
	})
	for _, c := range opened {
		if c != nil {
			m.put(c)
		}
	}
	if err != nil {
		return nil, errors.Join(err, m.Close())
	}
	return m, nil
}

// openEach calls open for several items at the same time, and returns the copies in the order of the items. The
// copy of an item that failed is nil. The caller must close the others even if there is an error.
func openEach[T any](items []T, open func(T) (*localReplica, error)) ([]*localReplica, error) {
	var running sync.WaitGroup
	slots := make(chan struct{}, maxConcurrentOpens)
	opened, errs := make([]*localReplica, len(items)), make([]error, len(items))
	for i, item := range items {
		slots <- struct{}{}
		running.Go(func() {
			defer func() { <-slots }()
			opened[i], errs[i] = open(item)
		})
	}
	running.Wait()
	return opened, errors.Join(errs...)
}

// open opens the journal of a map, and creates its replica without starting it. existing is true if the data
// directory lists the map, so that its journal must be there. A corrupt journal is no error: the copy then has no
// replica.
func (m *replicaManager) open(id protocol.MapID, name string, existing bool) (*localReplica, error) {
	o, log := m.opts, m.opts.Log.With().Str("map", name).Logger()
	c := &localReplica{ID: id, Name: name, done: make(chan struct{})}
	failed, _ := o.Dir.Failed(id)
	j, opened, err := journal.Open(journal.Options{
		FS:           o.Files,
		Dir:          o.Dir.MapDir(id),
		Map:          id,
		NoSync:       o.NoSync,
		SegmentBytes: o.SegmentBytes,
		Existing:     existing,
		Failed:       failed,
		Reserve:      o.Dir.Reserve(),
		OnSync:       o.Replica.Metrics.ObserveSync,
		Log:          log,
	})
	// An unreadable journal is not marked as failed, so the next start retries it unless it was quarantined. A new
	// journal has no data that could be corrupt: there the same errors mean that the disk has failed.
	if existing && disk.IsCorrupt(err) {
		return m.markCorrupt(c, err.Error()), nil
	}
	if err != nil {
		return nil, fmt.Errorf("open map %s: %w", name, err)
	}
	if opened.Corrupt != "" {
		return m.markCorrupt(c, opened.Corrupt), nil
	}
	if opened.Torn.File != "" {
		log.Warn().Str("file", opened.Torn.File).Int64("bytes", opened.Torn.Bytes).Msg("quarantined torn batch")
	}
	err = o.Dir.SetMap(id, name)
	if err == nil {
		r := o.Replica
		r.Map, r.Journal, r.Commit = id, j, opened.Commit
		r.Log = r.Log.With().Str("map", name).Logger()
		if id == protocol.DefaultMap {
			r.Profile = o.Profile
		}
		c.Replica, err = replica.New(r)
		if existing && (disk.IsCorrupt(err) || journal.IsCorrupt(err)) {
			return m.markCorrupt(c, errors.Join(err, j.Close()).Error()), nil
		}
	}
	if err != nil {
		return nil, errors.Join(fmt.Errorf("open map %s: %w", name, err), j.Close())
	}
	c.journal = j
	return c, nil
}

// markCorrupt records why the journal of c could not be opened, and returns c.
func (m *replicaManager) markCorrupt(c *localReplica, reason string) *localReplica {
	m.opts.Log.Error().Str("map", c.Name).Str("reason", reason).
		Msg("journal is corrupt, waiting for removal from the in-sync set")
	m.opts.Replica.Metrics.CountCorruption()
	c.Corrupt = reason
	return c
}

// Close closes the journals of all copies. Run must have returned, or never have been called.
func (m *replicaManager) Close() error {
	var err error
	for _, c := range m.All() {
		err = errors.Join(err, c.close())
	}
	return err
}

// Get returns the copy of a map, or nil if this node has none.
func (m *replicaManager) Get(id protocol.MapID) *localReplica { return (*m.byID.Load())[id] }

// All returns all copies, in the order of their maps' ids.
func (m *replicaManager) All() []*localReplica {
	return slices.SortedFunc(maps.Values(*m.byID.Load()), func(a, b *localReplica) int { return cmp.Compare(a.ID, b.ID) })
}

// Replicas returns the replicas that run here, in no particular order. A corrupt copy has none.
func (m *replicaManager) Replicas() (all []*replica.Replica) {
	for _, c := range *m.byID.Load() {
		if c.Replica != nil {
			all = append(all, c.Replica)
		}
	}
	return all
}

// Alive returns an error if the control loop of a replica hangs.
func (m *replicaManager) Alive() error {
	for _, c := range m.All() {
		if c.Replica == nil {
			continue // a corrupt copy has no goroutine
		}
		if err := c.Replica.Alive(); err != nil {
			return fmt.Errorf("map %s: %w", c.Name, err)
		}
	}
	return nil
}

// MayExit reports whether no replica has anything left to hand over.
func (m *replicaManager) MayExit() bool {
	return !slices.ContainsFunc(m.Replicas(), func(r *replica.Replica) bool { return !r.MayExit() })
}

// CheckDataExists returns an error that wraps [disk.ErrGone] if the next start would not find the data directory,
// or one of the journals.
func (m *replicaManager) CheckDataExists() error {
	err := m.opts.Dir.CheckPath()
	for _, r := range m.Replicas() {
		if err == nil {
			err = r.CheckPath()
		}
	}
	return err
}

// Assign passes each configuration of an assignment to the replica of its map. If copies must be opened or deleted,
// it wakes the goroutines that do so, and does not wait for them.
//
// authoritative is true if the leading monitor sent the assignment, and has registered this boot. Only such an
// assignment can exclude a corrupt copy, or start the questions about spare ones.
func (m *replicaManager) Assign(a *wire.Assignment, authoritative bool) {
	me, all := m.opts.Replica.Me.UUID, *m.byID.Load()
	missing, stray := false, false
	for _, config := range a.Maps {
		c := all[config.Map]
		switch {
		case c == nil:
			missing = missing || needsReplica(config, me)
		case c.Replica != nil:
			c.Replica.Assign(config)
			stray = stray || m.isStray(config, a)
		case authoritative && m.checkExcluded(c, config):
			c.excluded.Store(true)
			missing = true // an empty copy may have to replace it
		}
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.latest != nil && m.latest.Event > a.Event {
		return
	}
	if missing || m.latest == nil || !slices.Equal(a.Dropped, m.latest.Dropped) {
		m.reconcileNeeded.Notify()
	}
	if stray && authoritative {
		m.straysFound.Notify()
	}
	m.latest = a
}

// assignment returns the newest assignment, or nil if none has arrived.
func (m *replicaManager) assignment() *wire.Assignment {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.latest
}

// needsReplica reports whether a configuration requires a copy of its map on a node.
func needsReplica(config protocol.MapConfig, u protocol.UUID) bool {
	return config.WantsReplica(u) || config.Primary.UUID == u
}

// checkExcluded reports whether the in-sync set of a configuration lacks a corrupt copy. The copy's data may then
// be set aside: no primary can add it to the set on an older version, nor while it does not connect.
//
// It notes the configuration's version. It returns false for a configuration that is older than one it has noted,
// or than the accepted epoch, because the copy may have been in sync since.
func (m *replicaManager) checkExcluded(c *localReplica, config protocol.MapConfig) bool {
	for {
		seen := c.latestVersion.Load()
		if uint64(config.Version) < seen || config.Epoch < m.opts.Dir.AcceptedEpoch(c.ID) {
			return false
		}
		if c.latestVersion.CompareAndSwap(seen, uint64(config.Version)) {
			return !config.IsInSync(m.opts.Replica.Me.UUID)
		}
	}
}

// Run runs the replicas, and keeps the set of copies in line with the assignments. It returns when ctx ends, or
// with an error that this node cannot continue after. All replicas have ended by then. It is called once.
func (m *replicaManager) Run(ctx context.Context) error {
	running, stop := context.WithCancel(ctx)
	defer stop()
	for _, c := range m.All() {
		m.start(running, c)
	}
	var err error
	for err == nil && ctx.Err() == nil {
		select {
		case <-ctx.Done():
		case err = <-m.fatal:
		case <-m.reconcileNeeded:
			err = m.reconcile(running)
		}
	}
	stop()
	for _, c := range m.All() {
		<-c.done
	}
	// A replica may have failed while it was being stopped.
	select {
	case late := <-m.fatal:
		err = cmp.Or(err, late)
	default:
	}
	return err
}

// start runs the replica of a copy in a goroutine. An error of the replica stops the node, unless the replica has
// lost its history. Then only this copy is marked as failed, and [replicaManager.handleCorruption] takes over.
func (m *replicaManager) start(ctx context.Context, c *localReplica) {
	ctx, c.stop = context.WithCancel(ctx)
	if c.Replica == nil {
		close(c.done)
		return
	}
	go func() {
		defer close(c.done)
		err := c.Replica.Run(ctx)
		if errors.Is(err, replication.ErrHistoryLost) {
			m.opts.Log.Warn().Err(err).Str("map", c.Name).Msg("a forced failover discarded this replica's history")
			err = m.opts.Dir.MarkFailed(c.ID, err.Error())
			m.reconcileNeeded.Notify()
		}
		if err != nil {
			select {
			case m.fatal <- fmt.Errorf("map %s: %w", c.Name, err):
			default: // the node is ending already
			}
		}
	}()
}

// reconcile brings the set of copies in line with the newest assignment. It releases confirmed spare copies, deletes
// dropped maps, sets corrupt data aside, and opens the copies that are missing. Only Run calls it.
func (m *replicaManager) reconcile(ctx context.Context) error {
	a := m.assignment()
	if a == nil {
		return nil
	}
	defer m.opts.Changed()

	// The ids are stored before any data is deleted, so that a crash in between cannot bring a map back.
	if err := m.opts.Dir.SetDropped(a.Dropped); err != nil {
		return err
	}
	for _, config := range a.Maps {
		if c := m.Get(config.Map); c != nil && c.Replica != nil {
			// Assign has missed this replica if it was being opened when the assignment arrived.
			applyClusterState(c.Replica, a)
			c.Replica.Assign(config)
			if err := m.release(c); err != nil {
				return err
			}
		}
	}
	for _, id := range a.Dropped {
		if c := m.Get(id); c != nil {
			m.opts.Log.Info().Str("map", c.Name).Msg("map was deleted, removing its data")
			if err := errors.Join(m.stopAndClose(c), m.opts.Dir.Drop(id)); err != nil {
				return err
			}
		}
	}

	var missing []protocol.MapConfig
	for _, config := range a.Maps {
		if err := m.handleCorruption(ctx, config); err != nil {
			return err
		}
		// A copy that release has closed but kept is opened too. Otherwise no status would show it.
		_, onDisk := m.opts.Dir.Maps()[config.Map]
		wanted := onDisk || needsReplica(config, m.opts.Replica.Me.UUID)
		if m.Get(config.Map) == nil && wanted && !slices.Contains(m.opts.Dir.Dropped(), config.Map) {
			missing = append(missing, config)
		}
	}
	opened, err := openEach(missing, func(config protocol.MapConfig) (*localReplica, error) {
		_, existing := m.opts.Dir.Maps()[config.Map]
		return m.open(config.Map, config.Name, existing)
	})
	for i, c := range opened {
		if c == nil {
			continue
		}
		if c.Replica != nil {
			applyClusterState(c.Replica, a)
			c.Replica.Assign(missing[i])
		}
		m.put(c)
		m.start(ctx, c)
	}

	// If another assignment has arrived meanwhile, the new replicas may not have got it.
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.latest != a {
		m.reconcileNeeded.Notify()
	}
	return err
}

// handleCorruption takes a failed copy through its two steps. A replica that has just failed is replaced by a
// corrupt copy, which waits like one that was found corrupt at the start. A corrupt copy that the in-sync set no
// longer contains is removed, and its data is set aside.
func (m *replicaManager) handleCorruption(ctx context.Context, config protocol.MapConfig) error {
	c := m.Get(config.Map)
	reason, failed := m.opts.Dir.Failed(config.Map)
	if failed && c != nil && c.Replica != nil {
		if err := m.stopAndClose(c); err != nil {
			return err
		}
		c = &localReplica{ID: c.ID, Name: c.Name, Corrupt: reason, done: make(chan struct{})}
		m.start(ctx, c)
		m.put(c)
	}
	if c != nil && c.excluded.Load() {
		m.opts.Log.Warn().Str("map", c.Name).Msg("replica was removed from the in-sync set, quarantining its data")
		if err := errors.Join(m.stopAndClose(c), m.opts.Dir.Quarantine(c.ID, c.Corrupt, config.Epoch)); err != nil {
			return err
		}
	}
	return nil
}

// stopAndClose stops the replica of a copy and waits for it, removes the copy from the set, and closes its journal.
// The data stays on disk.
func (m *replicaManager) stopAndClose(c *localReplica) error {
	c.stop()
	<-c.done
	m.remove(c.ID)
	return c.close()
}

// put adds a copy to the set, or replaces the one of its map. Like remove, it must not be called concurrently:
// only openReplicas and Run change the set.
func (m *replicaManager) put(c *localReplica) {
	next := maps.Clone(*m.byID.Load())
	next[c.ID] = c
	m.byID.Store(&next)
}

func (m *replicaManager) remove(id protocol.MapID) {
	next := maps.Clone(*m.byID.Load())
	delete(next, id)
	m.byID.Store(&next)
}

// applyClusterState gives a replica the parts of an assignment that are the same for all maps: the settings, the
// level, and the registered boot and address of each node.
func applyClusterState(r *replica.Replica, a *wire.Assignment) {
	registered := make(map[protocol.UUID]protocol.IncarnationAddress, len(a.Nodes))
	for _, info := range a.Nodes {
		registered[info.UUID] = protocol.IncarnationAddress{Incarnation: info.Incarnation, Address: info.Address}
	}
	r.SetSettings(a.Settings)
	r.SetRegistered(registered)
}
