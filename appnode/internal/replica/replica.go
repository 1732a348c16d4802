// Package replica is one replica of one map: its journal, its state, and the streams of
// records to or from the other replicas. pkg/protocol decides what may be done. This package
// does it: persist, then act, then answer.
//
// The types build on each other, lowest first:
//
//   - core: the protocol's state machine, and the lock of the replica
//   - room, records, published: the disk, the journal with the applied state, what is read
//   - streams, primary: the work of a primary
//   - standby: the work of a standby
//   - snapshots: snapshots and the trimming of the journal, in any role
//   - control: the loop that begins and ends the roles
//
// A write goes through writer.go, judge.go, and push.go or send.go. It then waits until the standbys have
// it on disk, and commit.go answers it. expiry.go ends leases, with their keys, by the clock of leaseclock.go.
package replica

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/rs/zerolog"

	"understudy.example/appnode/internal/journal"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/replication"
	"understudy.example/pkg/store"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/web"
)

// Bounds of the replica's waits and buffers.
const (
	maxBatch       = 1 << 20  // bytes of records synced together
	recentBytes    = 8 << 20  // bytes of records kept in memory for the streams
	windowBytes    = 8 << 20  // bytes sent to a standby and not acknowledged
	maxQueued      = 10_000   // requests waiting to be judged
	maxQueuedBytes = 64 << 20 // of those requests
	maxBatches     = 10_000   // batches judged and not committed
	maxUnsettled   = 64 << 20 // bytes of their records
)

// Epochs keeps the accepted epoch of the map durably.
type Epochs interface {
	AcceptedEpoch(protocol.MapID) protocol.Epoch
	SetAcceptedEpoch(protocol.MapID, protocol.Epoch) error
	MarkFailed(g protocol.MapID, reason string) error
}

// Options is what a replica is made of. It does not change afterwards.
type Options struct {
	Name    string
	Cluster func() string // the cluster's id, "" before the node has joined one
	Map     protocol.MapID
	Me      protocol.ReplicaBoot
	Epochs  Epochs
	Journal *journal.Journal
	// Commit is the highest seq that the disk shows to be committed.
	Commit  protocol.Seq
	Config  replication.Config
	Profile []byte // JSON, for the birth of the map; nil for none
	// Follower means that the node is a follower. Its link to the primary may be slow.
	Follower bool
	// MaxBytes bounds the map, 0: no bound.
	MaxBytes int64
	// SnapshotBytes is how much the journal grows between two snapshots; it is as much as the
	// map takes, if that is more.
	SnapshotBytes int64
	Dial          func(ctx context.Context, network, address string) (net.Conn, error)
	// Address returns where a replica is reached.
	Address func(protocol.UUID) (string, bool)
	// BootAt asks the node at an address which boot runs there.
	BootAt func(ctx context.Context, address string) (protocol.ReplicaBoot, error)
	// NameOf returns a replica's name for people.
	NameOf func(protocol.UUID) string
	// Propose sends a proposal to the monitors. It does not block.
	Propose func(protocol.ChangeInSync)
	// Changed tells that the status changed in a way that the monitors should know at once.
	// It does not block.
	Changed  func()
	Siblings *Siblings // nil: this is the only replica of its node
	Metrics  *Metrics
	Log      zerolog.Logger
}

// Replica is one running replica. Its exported methods may be called concurrently.
type Replica struct {
	opts      *Options
	core      *core
	settings  *settings
	room      *room
	records   *records
	published *published
	streams   *streams
	primary   *primary
	standby   *standby
	snapshots *snapshots
	control   *control
}

// New builds the state from snapshot and journal and returns the replica. Run starts it.
func New(opts Options) (*Replica, error) {
	o := &opts
	if o.Siblings == nil {
		o.Siblings = NewSiblings(DefaultHistoryBytes)
	}
	core, settings := newCore(o), newSettings()
	state := core.lock() // nothing else has it yet
	defer state.unlock()
	room := &room{opts: o, core: core}
	published := &published{opts: o, core: core, started: time.Now(), recovered: opts.Journal.Last().Seq}
	published.notifier = newNotifier(published.view.Load)
	records := &records{opts: o, core: core, room: room, published: published, begun: wake.NewBell()}
	streams := &streams{opts: o, core: core, records: records, conns: map[replication.ConnID]*peerConn{}}
	primary := &primary{opts: o, core: core, settings: settings, room: room, records: records, published: published, streams: streams, began: newMoment()}
	records.answer, streams.progressed = primary.answer, primary.progressed
	o.Siblings.replicas.Add(1)
	loaded, err := records.load(state)
	if err != nil {
		published.close(state)
		return nil, err
	}
	state.Replica = replication.New(opts.Config, opts.Map, opts.Me, replication.Saved{
		Accepted: opts.Epochs.AcceptedEpoch(opts.Map), Last: opts.Journal.Last(),
		Commit: records.applied.Position().Seq, Boundaries: opts.Journal.Boundaries(),
	})
	standby := &standby{
		opts: o, core: core, settings: settings, room: room, records: records, published: published,
		rerouted: wake.NewBell(), heard: newMoment(),
	}
	control := &control{
		opts: o, core: core, room: room, records: records, primary: primary, standby: standby, streams: streams,
		turned: newMoment(), began: newMoment(),
	}
	control.turned.note()
	return &Replica{
		opts: o, core: core, settings: settings, room: room, records: records, published: published,
		streams: streams, primary: primary, standby: standby, control: control,
		snapshots: &snapshots{opts: o, room: room, records: records, published: published, streams: streams, previous: loaded, due: loaded},
	}, nil
}

// Run works until ctx ends or the replica cannot go on, which is an error. The caller closes
// the journal afterwards.
func (r *Replica) Run(ctx context.Context) error {
	var background sync.WaitGroup
	ctx, cancel := context.WithCancel(ctx)
	background.Go(func() { r.snapshots.run(ctx) })
	background.Go(func() { r.records.applyLarge(ctx) })
	background.Go(func() { r.published.notifier.pump(ctx) })
	// Nothing of this is deferred: a broken invariant must end the process at once, and not
	// wait for locks that it holds itself.
	err := r.control.run(ctx)
	r.shut()
	if errors.Is(err, journal.ErrAtRisk) {
		err = errors.Join(err, r.opts.Epochs.MarkFailed(r.opts.Map, err.Error()))
	}
	cancel()
	background.Wait()
	return err
}

// shut ends everything at the end of Run.
func (r *Replica) shut() {
	core := r.core.lock()
	core.closed = true
	core.unlock()
	r.published.notifier.close()
	r.control.endRole()
	core = r.core.lock()
	defer core.unlock()
	r.primary.alone.Store(false)
	r.streams.close(core)
	r.published.close(core)
}

// Assign hands the replica a map record. Older ones change nothing.
func (r *Replica) Assign(rec protocol.MapConfig) { r.core.assign(rec) }

// Settings hands the replica the cluster's settings.
func (r *Replica) Settings(s protocol.Settings) {
	if r.settings.set(s) {
		r.standby.rerouted.Ring()
	}
}

// Registered tells where the registered boot of each replica runs. The map must not be
// changed afterwards.
func (r *Replica) Registered(places map[protocol.UUID]protocol.Place) {
	core := r.core.lock()
	defer core.unlock()
	core.Registered(places)
}

// Txn implements [kv.Service]: it has a transaction judged, replicated and committed. The
// error is a *problem.Error: outcome_unknown if the transaction may or may not come to be
// applied, any other if it certainly was not.
func (r *Replica) Txn(ctx context.Context, t *kv.Txn) (*kv.TxnResult, error) {
	if err := t.Check(); err != nil {
		return nil, err
	}
	if t.Writes() {
		return r.primary.write(t)
	}
	view, err := r.readState(ctx, kv.Linearizable, 0)
	if err != nil {
		return nil, err
	}
	out, err := view.Read(t)
	if err != nil {
		return nil, err
	}
	return &kv.TxnResult{Header: r.published.header(view), Outcome: out}, nil
}

// Range implements [kv.Service]. It bounds its own waiting by the hold.
func (r *Replica) Range(ctx context.Context, q *kv.RangeRequest) (*kv.RangeResult, error) {
	if err := q.Check(); err != nil {
		return nil, err
	}
	view, err := r.readState(ctx, q.Level, q.Least)
	if err != nil {
		return nil, err
	}
	res, err := view.Range(q)
	if err != nil {
		return nil, err
	}
	res.Node = r.opts.Name
	res.ReadOn(q, r.Range)
	return res, nil
}

// Lease implements [kv.Service]. Only the primary answers.
func (r *Replica) Lease(ctx context.Context, q *kv.LeaseRequest) (*kv.LeaseResult, error) {
	if err := q.Check(); err != nil {
		return nil, err
	}
	return r.primary.lease(ctx, q)
}

// staleWait is how long a stale read waits for the revision that it names, before it answers
// the state as it is.
const staleWait = 200 * time.Millisecond

// startWait is how long after the start of a replica stale reads wait for it to learn which of its
// last records are committed.
const startWait = 800 * time.Millisecond

// recentWithin is how long ago a standby may have heard the primary to answer recent reads.
const recentWithin = time.Second

// readState returns the state to answer from. least is the revision that it has at least; a
// linearizable read has every revision that was answered.
func (r *Replica) readState(ctx context.Context, level kv.Level, least kv.Revision) (*store.View, error) {
	reached := func(v *store.View) bool { return v.Revision() >= least }
	switch level {
	case kv.Linearizable:
		if r.standby.connected.Load() {
			return r.standby.readConfirmed(ctx)
		}
		return r.primary.read(ctx)
	case kv.Session:
		r.standby.hurryCommit(reached)
		if !r.published.await(ctx, r.settings.hold(), reached) {
			return nil, problem.RetryLater(problem.Overloaded, "%s has not reached revision %s yet: it is at %s", r.opts.Name, least, r.published.view.Load().Revision())
		}
	case kv.Stale:
		r.published.awaitStart(ctx)
		r.standby.hurryCommit(reached)
		r.published.await(ctx, staleWait, reached)
	case kv.Recent:
		if !r.core.serving.Load() && !r.isRecent() {
			return nil, problem.RetryLater(problem.NotPrimary, "%s has not heard the primary for a second, or is behind", r.opts.Name)
		}
	}
	return r.published.view.Load(), nil
}

// isRecent tells whether this standby shows about what the primary does. One in sync has all that is
// committed, but after its start it has to apply that first.
func (r *Replica) isRecent() bool {
	if time.Since(r.standby.heard.last()) > recentWithin || r.published.view.Load().Position().Seq < r.published.recovered {
		return false
	}
	core := r.core.lock()
	defer core.unlock()
	return core.MapConfig().IsInSync(r.opts.Me.UUID)
}

// Confirm returns nil if this replica is a primary that could answer a read now. It waits for a
// confirm round, at most for the hold.
func (r *Replica) Confirm(ctx context.Context) error {
	_, err := r.primary.read(ctx)
	return err
}

// Seal has the primary of an epoch judge no new write and answer no new read, so that a
// standby can take over and clients see no error: requests that arrive meanwhile wait. It
// returns the position up to which everything is committed, and so is on the standby's disk.
// The replica reopens by itself if no standby takes over. The error is a [problem.Error].
func (r *Replica) Seal(ctx context.Context, epoch protocol.Epoch, to protocol.UUID) (protocol.Position, error) {
	return r.primary.sealFor(ctx, epoch, to)
}

// ServeStream answers a standby's request for the stream, as the primary or, in a chain, as the standby
// before it.
func (r *Replica) ServeStream(w http.ResponseWriter, req *http.Request) {
	if req.URL.Query().Has(paramFrom) {
		r.standby.passOn(w, req)
		return
	}
	r.streams.serve(w, req)
}

// ServeSnapshot sends the applied state to a standby whose journal ends before this one
// begins.
func (r *Replica) ServeSnapshot(w http.ResponseWriter, req *http.Request) {
	if err := r.Serves(req.Context()); err != nil {
		web.WriteError(w, err)
		return
	}
	r.snapshots.send(w, req)
}

// Status returns the replica as it sees itself. It never waits for a disk.
func (r *Replica) Status() protocol.MapReport {
	now := time.Now()
	core := r.core.lock()
	defer core.unlock()
	s := protocol.MapReport{
		Map: r.opts.Map, Role: core.Role(), State: core.State(),
		Epoch: core.Accepted(), Version: core.MapConfig().Version,
		Position: core.Last(), Durable: core.Durable(), Commit: core.Committed(), Serving: core.Serving() && !core.closed,
	}
	if s.Serving {
		s.Written = r.records.written.Load()
		s.BusyMS = max(r.primary.began.age(), r.control.began.age()).Milliseconds()
	}
	view := r.published.view.Load()
	s.Keys, s.Bytes = view.Len(), view.Bytes()
	if r.standby.stream != nil {
		s.Upstream = r.standby.stream.upstream()
	} else if why := r.standby.trouble.Load(); why != nil && (s.State == protocol.StateCatchingUp || s.State == protocol.StateFollower) {
		s.Trouble = problem.Head((*why).Error(), protocol.MaxTrouble)
	}
	for _, p := range core.Primary().Peers(now) {
		s.Peers = append(s.Peers, protocol.PeerReport{
			UUID: p.UUID, Connected: p.Connected, InView: p.InView, Durable: p.Durable, BehindMS: p.Behind.Milliseconds(),
		})
	}
	return s
}

// PrimaryHeard returns when the primary of the newest map record last sent anything on
// this standby's stream; the zero time if it did not.
func (r *Replica) PrimaryHeard() (primary protocol.UUID, at time.Time) {
	heard := r.standby.heard.last()
	core := r.core.lock()
	defer core.unlock()
	rec := core.MapConfig()
	if heard.IsZero() || rec.Epoch == 0 || rec.Primary.UUID == r.opts.Me.UUID {
		return rec.Primary.UUID, time.Time{}
	}
	return rec.Primary.UUID, heard
}

// Serves returns nil if this replica is a primary that serves, else why it does not.
func (r *Replica) Serves(context.Context) error {
	if r.core.serving.Load() {
		return nil
	}
	core := r.core.lock()
	defer core.unlock()
	return core.notServing()
}

// HasData tells whether any record has been applied.
func (r *Replica) HasData() bool { return r.published.view.Load().Position().Seq > 0 }

// OwnEpoch returns the epoch of which this replica is the primary, or 0.
func (r *Replica) OwnEpoch() protocol.Epoch {
	core := r.core.lock()
	defer core.unlock()
	if core.Role() != protocol.RolePrimary {
		return 0
	}
	return core.Accepted()
}

// Record returns the newest map record that this replica has taken.
func (r *Replica) Record() protocol.MapConfig {
	core := r.core.lock()
	defer core.unlock()
	return core.MapConfig()
}

// InSync tells how many replicas the newest record has in sync.
func (r *Replica) InSync() int { return len(r.Record().InSync) }

// NotFollowing adds the members that do not follow this replica, if it is a primary that
// serves.
func (r *Replica) NotFollowing(out map[protocol.UUID]bool) {
	core := r.core.lock()
	defer core.unlock()
	if !core.Serving() {
		return
	}
	peers := core.Primary().Peers(time.Now())
	for _, u := range core.MapConfig().Members {
		if u != r.opts.Me.UUID && !slices.ContainsFunc(peers, func(p replication.PeerView) bool { return p.UUID == u && p.Connected }) {
			out[u] = true
		}
	}
}

// MayExit tells whether a node that is stopping has nothing left to hand over.
func (r *Replica) MayExit() bool {
	core := r.core.lock()
	defer core.unlock()
	return core.MayExit()
}

// Full tells whether the disk had no room for the last batch.
func (r *Replica) Full() bool { return r.room.full.Load() }

// Unsynced returns how long the disk has left the oldest append unanswered.
func (r *Replica) Unsynced() time.Duration { return r.opts.Journal.Unsynced(time.Now()) }

// CheckRoom asks the disk again after it was full, so that a node without
// writes learns that there is room. It may wait for the disk.
func (r *Replica) CheckRoom() {
	if r.room.full.Load() {
		_ = r.room.reserve(maxBatch) // the answer is in full
	}
}

// CheckPlace returns an error that wraps disk.ErrGone if the next start would not find the journal.
func (r *Replica) CheckPlace() error { return r.opts.Journal.CheckPlace() }

// Gone stops all writes here, because the next start would not find them. The replica can still be read,
// and copied by others.
func (r *Replica) Gone() {
	r.room.gone.Store(true)
	if !r.room.full.Swap(true) {
		r.opts.Changed()
	}
}

// maxTurn is how long the control loop may take for one turn before the replica
// counts as stuck: it waits for nothing longer than a write of the disk.
const maxTurn = 10 * time.Second

// Alive says so if the control loop does not run.
func (r *Replica) Alive() error {
	if age := time.Since(r.control.turned.last()); age > maxTurn {
		return fmt.Errorf("the loop of map %d has not come round for %s", r.opts.Map, age.Round(time.Second))
	}
	return nil
}

// settings are the cluster's settings that concern a replica. Any goroutine may read them.
type settings struct {
	holdNanos atomic.Int64
	minCopies atomic.Int64
	chained   atomic.Bool
}

func newSettings() *settings {
	s := &settings{}
	s.set(protocol.DefaultSettings())
	return s
}

// set takes new settings. It tells whether the topology has changed.
func (s *settings) set(to protocol.Settings) (rerouted bool) {
	s.holdNanos.Store(int64(time.Duration(to.Hold)))
	s.minCopies.Store(int64(to.MinCopies))
	chained := to.Topology == protocol.Chain
	return s.chained.Swap(chained) != chained
}

// hold returns how long a request may wait.
func (s *settings) hold() time.Duration { return time.Duration(s.holdNanos.Load()) }

// copies returns how many replicas must be in sync for a write.
func (s *settings) copies() int { return int(s.minCopies.Load()) }

// DefaultHistoryBytes bounds the memory for the histories of all maps of a node.
const DefaultHistoryBytes = 256 << 20

// beatLost is how long that map may be silent before another one takes its place.
const beatLost = 300 * time.Millisecond

// together is how many bytes of small pieces are written at once. A system call costs more than
// their copy, and so does a message of an encrypted connection.
const together = 64 << 10

// Siblings are what the replicas of one node share. It is safe for concurrent use.
type Siblings struct {
	changes atomic.Uint64
	// history is the memory that all histories take, in bytes. historyLimit bounds it.
	history      atomic.Int64
	historyLimit int64
	replicas     atomic.Int64
	writers      sync.Pool // of *bufio.Writer

	mu    sync.Mutex
	beats map[protocol.UUID]beat // for each standby of any map
}

// beat is the map that shows a standby ten times a second that this node is up, and when it
// last did.
type beat struct {
	id protocol.MapID
	at time.Time
}

// NewSiblings returns the state for the replicas of one node. The histories of their maps take at
// most about historyBytes.
func NewSiblings(historyBytes int64) *Siblings {
	return &Siblings{beats: map[protocol.UUID]beat{}, historyLimit: historyBytes}
}

// Changes counts the changes of the replicas' status. A change that is not urgent, such as a
// new connection, may be missing.
func (s *Siblings) Changes() uint64 { return s.changes.Load() }

// tooMuchHistory reports whether a map whose history takes so many bytes has to give some back:
// all take too much, and this one at least its share.
func (s *Siblings) tooMuchHistory(bytes int64) bool {
	all := s.history.Load()
	return all > s.historyLimit && bytes*s.replicas.Load() >= all
}

// deletions returns how many bytes of deletions a map may keep: its share.
func (s *Siblings) deletions() int { return int(store.MaxDeletions / max(1, s.replicas.Load())) }

// awaitRedial waits after a node has accepted no connection: 1 ms for each other replica here. So all of them together
// dial at most 1,000 times a second. Hundreds of standbys that dial a dead primary would take the CPU from its failover.
func (s *Siblings) awaitRedial(ctx context.Context) {
	_ = wake.Sleep(ctx, time.Duration(s.replicas.Load()-1)*time.Millisecond)
}

// write sends pieces to a connection, and returns how many bytes that were.
func (s *Siblings) write(conn net.Conn, pieces [][]byte) (n int64, err error) {
	w, ok := s.writers.Get().(*bufio.Writer)
	if !ok {
		w = bufio.NewWriterSize(nil, together)
	}
	defer func() {
		w.Reset(nil)
		s.writers.Put(w)
	}()
	w.Reset(conn)
	for _, p := range pieces {
		_, _ = w.Write(p) // Flush returns its error
		n += int64(len(p))
	}
	return n, w.Flush()
}

// takeBeat returns true if the map has to show the standby that this node is up.
func (s *Siblings) takeBeat(standby protocol.UUID, id protocol.MapID, now time.Time) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	if has := s.beats[standby]; has.id != id && now.Sub(has.at) < beatLost {
		return false
	}
	s.beats[standby] = beat{id, now}
	return true
}
