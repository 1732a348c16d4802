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
	protocolreplica "understudy.example/pkg/protocol/replication"
	"understudy.example/pkg/sys/disk"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/wire"
)

// opening bounds the journals that are opened at the same time.
const opening = 16

// mapsOptions are what [openMaps] needs.
type mapsOptions struct {
	Dir          *datadir.Dir
	Files        disk.FS
	NoSync       bool  // of the journals
	SegmentBytes int64 // of a file of a journal; 0: the default
	// Replica has what all replicas have in common.
	Replica replica.Options
	Profile []byte // of the default map, for its birth
	// Changed tells that a replica was opened, or has ended. It must not block.
	Changed func()
	Log     zerolog.Logger
}

// heldMap is a map that this node holds.
type heldMap struct {
	ID   protocol.MapID
	Name string
	// Replica is nil if the journal cannot be used. Corrupt then says why.
	Replica *replica.Replica
	Corrupt string

	journal *journal.Journal
	stop    context.CancelFunc
	ended   chan struct{} // closed when the replica has ended
	seen    atomic.Uint64 // a corrupt one: the highest version of the map's record that came
	empty   atomic.Bool   // a corrupt one: no configuration counts it as in sync any more

	confirmed  atomic.Pointer[protocolreplica.Confirmation] // of the other copies; release takes it
	keptLogged bool                                         // only confirmSpares uses it
}

func (h *heldMap) close() error {
	if h.journal == nil {
		return nil
	}
	return h.journal.Close()
}

// heldMaps runs one replica for each map that this node holds. It opens a replica when the registry
// makes the node a member of a map. It deletes the data of dropped maps, and of maps whose primary
// has confirmed that other nodes hold them (release.go). Its methods may be called concurrently.
type heldMaps struct {
	opts   mapsOptions
	all    atomic.Pointer[map[protocol.MapID]*heldMap] // replaced, never changed
	wake   wake.Bell                                   // there are replicas to begin or end
	fatal  chan error                                  // capacity 1: why this node cannot go on
	spares wake.Bell                                   // there are copies that the registry does not need; newest is set

	mu     sync.Mutex       // guards newest
	newest *wire.Assignment // the registry's newest state
}

// openMaps reads the journals of all maps that were created in the data directory. [heldMaps.Run]
// starts their replicas.
func openMaps(o mapsOptions) (*heldMaps, error) {
	m := &heldMaps{opts: o, wake: wake.NewBell(), spares: wake.NewBell(), fatal: make(chan error, 1)}
	m.all.Store(&map[protocol.MapID]*heldMap{})
	ids := slices.Sorted(maps.Keys(o.Dir.Maps()))
	opened, err := openEach(ids, func(id protocol.MapID) (*heldMap, error) { return m.open(id, o.Dir.Maps()[id], true) })
	for _, h := range opened {
		if h != nil {
			m.put(h)
		}
	}
	if err != nil {
		return nil, errors.Join(err, m.Close())
	}
	return m, nil
}

// openEach calls open for several items at the same time, and returns the results in their order.
func openEach[T any](of []T, open func(T) (*heldMap, error)) ([]*heldMap, error) {
	var running sync.WaitGroup
	places := make(chan struct{}, opening)
	opened, errs := make([]*heldMap, len(of)), make([]error, len(of))
	for i, item := range of {
		places <- struct{}{}
		running.Go(func() {
			defer func() { <-places }()
			opened[i], errs[i] = open(item)
		})
	}
	running.Wait()
	return opened, errors.Join(errs...)
}

// open opens the journal of a map, and creates its replica.
func (m *heldMaps) open(id protocol.MapID, name string, existing bool) (*heldMap, error) {
	o, log := m.opts, m.opts.Log.With().Str("map", name).Logger()
	h := &heldMap{ID: id, Name: name, ended: make(chan struct{})}
	failed, _ := o.Dir.Failed(id)
	j, opened, err := journal.Open(journal.Options{
		FS: o.Files, Dir: o.Dir.MapDir(id), Map: id, NoSync: o.NoSync, SegmentBytes: o.SegmentBytes,
		Existing: existing, Failed: failed, Reserve: o.Dir.Reserve(), OnSync: o.Replica.Metrics.Sync, Log: log,
	})
	if err != nil {
		return nil, fmt.Errorf("open map %s: %w", name, err)
	}
	if opened.Corrupt != "" {
		log.Error().Str("reason", opened.Corrupt).Msg("the journal is corrupt, waiting until this replica is removed from the in-sync set")
		h.Corrupt = opened.Corrupt
		return h, nil
	}
	if opened.Torn.File != "" {
		log.Warn().Str("file", opened.Torn.File).Int64("bytes", opened.Torn.Bytes).Msg("an unfinished batch was set aside")
	}
	err = o.Dir.SetMap(id, name)
	if err == nil {
		r := o.Replica
		r.Map, r.Journal, r.Commit = id, j, opened.Commit
		r.Log = r.Log.With().Str("map", name).Logger()
		if id == protocol.DefaultMap {
			r.Profile = o.Profile
		}
		h.Replica, err = replica.New(r)
	}
	if err != nil {
		return nil, errors.Join(fmt.Errorf("open map %s: %w", name, err), j.Close())
	}
	h.journal = j
	return h, nil
}

// Close closes the files of all maps. Run must have ended.
func (m *heldMaps) Close() error {
	var err error
	for _, h := range m.All() {
		err = errors.Join(err, h.close())
	}
	return err
}

// Get returns a map, nil if this node does not hold it.
func (m *heldMaps) Get(id protocol.MapID) *heldMap { return (*m.all.Load())[id] }

// All returns all maps, by id.
func (m *heldMaps) All() []*heldMap {
	return slices.SortedFunc(maps.Values(*m.all.Load()), func(a, b *heldMap) int { return cmp.Compare(a.ID, b.ID) })
}

// Replicas returns the replicas that run here. A map with a corrupt journal has none.
func (m *heldMaps) Replicas() (all []*replica.Replica) {
	for _, h := range *m.all.Load() {
		if h.Replica != nil {
			all = append(all, h.Replica)
		}
	}
	return all
}

// Alive returns an error if one of the replicas' goroutines hangs.
func (m *heldMaps) Alive() error {
	for _, h := range m.All() {
		if h.Replica == nil {
			continue // a corrupt one waits until it is not needed any more
		}
		if err := h.Replica.Alive(); err != nil {
			return fmt.Errorf("map %s: %w", h.Name, err)
		}
	}
	return nil
}

// MayExit returns true if no replica has anything left to hand over.
func (m *heldMaps) MayExit() bool {
	return !slices.ContainsFunc(m.Replicas(), func(r *replica.Replica) bool { return !r.MayExit() })
}

// CheckPlace returns an error that wraps disk.ErrGone if the next start would not find the data.
func (m *heldMaps) CheckPlace() error {
	err := m.opts.Dir.CheckPlace()
	for _, r := range m.Replicas() {
		if err == nil {
			err = r.CheckPlace()
		}
	}
	return err
}

// Assign applies the registry's state. decided is true if it is the leader's, and has this
// boot as the registered one.
func (m *heldMaps) Assign(a *wire.Assignment, decided bool) {
	me, all := m.opts.Replica.Me.UUID, *m.all.Load()
	missing, spare := false, false
	for _, rec := range a.Maps {
		h := all[rec.Map]
		switch {
		case h == nil:
			missing = missing || holds(rec, me)
		case h.Replica != nil:
			h.Replica.Assign(rec)
			spare = spare || m.isSpare(rec, a)
		case decided && m.excludes(h, rec):
			h.empty.Store(true)
			missing = true
		}
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.newest != nil && m.newest.Event > a.Event {
		return
	}
	if missing || m.newest == nil || !slices.Equal(a.Dropped, m.newest.Dropped) {
		m.wake.Ring()
	}
	if spare && decided {
		m.spares.Ring()
	}
	m.newest = a
}

// assignment returns the registry's newest state, nil if none has arrived.
func (m *heldMaps) assignment() *wire.Assignment {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.newest
}

// holds tells whether a replica must have a copy of the map.
func holds(rec protocol.MapConfig, u protocol.UUID) bool {
	return rec.WantsCopy(u) || rec.Primary.UUID == u
}

// excludes returns true if a record's in-sync set lacks this corrupt replica. No primary can
// add it on an older version, nor while it does not connect. So its data may then go. Records
// older than what this replica has accepted or received are ignored.
func (m *heldMaps) excludes(h *heldMap, rec protocol.MapConfig) bool {
	for {
		seen := h.seen.Load()
		if uint64(rec.Version) < seen || rec.Epoch < m.opts.Dir.AcceptedEpoch(h.ID) {
			return false
		}
		if h.seen.CompareAndSwap(seen, uint64(rec.Version)) {
			return !rec.IsInSync(m.opts.Replica.Me.UUID)
		}
	}
}

// Run runs the replicas until ctx ends, or one of them finds that this node cannot go on.
func (m *heldMaps) Run(ctx context.Context) error {
	running, stop := context.WithCancel(ctx)
	defer stop()
	for _, h := range m.All() {
		m.start(running, h)
	}
	var err error
	for err == nil && ctx.Err() == nil {
		select {
		case <-ctx.Done():
		case err = <-m.fatal:
		case <-m.wake:
			err = m.follow(running)
		}
	}
	stop()
	for _, h := range m.All() {
		<-h.ended
	}
	select {
	case late := <-m.fatal:
		err = cmp.Or(err, late)
	default:
	}
	return err
}

// start runs a replica.
func (m *heldMaps) start(ctx context.Context, h *heldMap) {
	ctx, h.stop = context.WithCancel(ctx)
	if h.Replica == nil {
		close(h.ended)
		return
	}
	go func() {
		defer close(h.ended)
		err := h.Replica.Run(ctx)
		if errors.Is(err, protocolreplica.ErrHistoryLost) {
			m.opts.Log.Warn().Err(err).Str("map", h.Name).Msg("a forced failover gave up this replica's history")
			err = m.opts.Dir.MarkFailed(h.ID, err.Error())
			m.wake.Ring()
		}
		if err != nil {
			select {
			case m.fatal <- fmt.Errorf("map %s: %w", h.Name, err):
			default: // the node is ending already
			}
		}
	}()
}

// follow opens, empties and deletes maps as the registry's newest state says.
func (m *heldMaps) follow(ctx context.Context) error {
	a := m.assignment()
	if a == nil {
		return nil
	}
	defer m.opts.Changed()
	if err := m.opts.Dir.SetDropped(a.Dropped); err != nil {
		return err
	}
	for _, rec := range a.Maps {
		if h := m.Get(rec.Map); h != nil && h.Replica != nil {
			informReplica(h.Replica, a)
			h.Replica.Assign(rec)
			if err := m.release(h); err != nil {
				return err
			}
		}
	}
	for _, id := range a.Dropped {
		if h := m.Get(id); h != nil {
			m.opts.Log.Info().Str("map", h.Name).Msg("the map was dropped, deleting its data")
			if err := errors.Join(m.end(h), m.opts.Dir.Drop(id)); err != nil {
				return err
			}
		}
	}
	var begin []protocol.MapConfig
	for _, rec := range a.Maps {
		if err := m.check(ctx, rec); err != nil {
			return err
		}
		// A copy that release has closed and kept is opened too, or no status would show it.
		_, kept := m.opts.Dir.Maps()[rec.Map]
		wanted := kept || holds(rec, m.opts.Replica.Me.UUID)
		if m.Get(rec.Map) == nil && wanted && !slices.Contains(m.opts.Dir.Dropped(), rec.Map) {
			begin = append(begin, rec)
		}
	}
	opened, err := openEach(begin, func(rec protocol.MapConfig) (*heldMap, error) {
		_, existing := m.opts.Dir.Maps()[rec.Map]
		return m.open(rec.Map, rec.Name, existing)
	})
	for i, h := range opened {
		if h == nil {
			continue
		}
		if h.Replica != nil {
			informReplica(h.Replica, a)
			h.Replica.Assign(begin[i])
		}
		m.put(h)
		m.start(ctx, h)
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.newest != a { // it came while they were opened
		m.wake.Ring()
	}
	return err
}

// check empties a corrupt replica that no configuration counts as in sync any more.
func (m *heldMaps) check(ctx context.Context, rec protocol.MapConfig) error {
	h := m.Get(rec.Map)
	if why, failed := m.opts.Dir.Failed(rec.Map); h != nil && h.Replica != nil && failed {
		// It has just failed. It waits like one that was found corrupt at the start.
		if err := m.end(h); err != nil {
			return err
		}
		h = &heldMap{ID: h.ID, Name: h.Name, Corrupt: why, ended: make(chan struct{})}
		m.start(ctx, h)
		m.put(h)
	}
	if h != nil && h.empty.Load() {
		m.opts.Log.Warn().Str("map", h.Name).Msg("the in-sync set no longer contains this replica, setting its data aside")
		if err := errors.Join(m.end(h), m.opts.Dir.SetAside(h.ID, h.Corrupt, rec.Epoch)); err != nil {
			return err
		}
	}
	return nil
}

// end stops a replica, and closes its files.
func (m *heldMaps) end(h *heldMap) error {
	h.stop()
	<-h.ended
	m.remove(h.ID)
	return h.close()
}

// put stores a map. Only openMaps and Run change the set.
func (m *heldMaps) put(h *heldMap) {
	next := maps.Clone(*m.all.Load())
	next[h.ID] = h
	m.all.Store(&next)
}

func (m *heldMaps) remove(id protocol.MapID) {
	next := maps.Clone(*m.all.Load())
	delete(next, id)
	m.all.Store(&next)
}

// informReplica hands a replica what the registry says to all replicas.
func informReplica(r *replica.Replica, a *wire.Assignment) {
	places := make(map[protocol.UUID]protocol.Place, len(a.Nodes))
	for _, i := range a.Nodes {
		places[i.UUID] = protocol.Place{Boot: i.Boot, Address: i.Address}
	}
	r.Settings(a.Settings)
	r.Registered(places)
}
