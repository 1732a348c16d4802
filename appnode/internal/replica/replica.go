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
	"context"
	"errors"
	"net"
	"net/http"
	"sync"
	"time"

	"github.com/rs/zerolog"

	"understudy.example/appnode/internal/journal"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/replication"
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

// Seal has the primary of an epoch judge no new write and answer no new read, so that a
// standby can take over and clients see no error: requests that arrive meanwhile wait. It
// returns the position up to which everything is committed, and so is on the standby's disk.
// The replica reopens by itself if no standby takes over. The error is a [problem.Error].
func (r *Replica) Seal(ctx context.Context, epoch protocol.Epoch, to protocol.UUID) (protocol.Position, error) {
	return r.primary.sealFor(ctx, epoch, to)
}

// MayExit tells whether a node that is stopping has nothing left to hand over.
func (r *Replica) MayExit() bool {
	core := r.core.lock()
	defer core.unlock()
	return core.MayExit()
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
