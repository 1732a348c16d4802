package replica

import (
	"context"
	"fmt"
	"slices"
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/replication"
)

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

// Confirm returns nil if this replica is a primary that could answer a read now. It waits for a
// confirm round, at most for the hold.
func (r *Replica) Confirm(ctx context.Context) error {
	_, err := r.primary.read(ctx)
	return err
}

// Full tells whether the disk had no room for the last batch.
func (r *Replica) Full() bool { return r.room.full.Load() }

// Unsynced returns how long the disk has left the oldest append unanswered.
func (r *Replica) Unsynced() time.Duration { return r.opts.Journal.Unsynced(time.Now()) }

// Record returns the newest map record that this replica has taken.
func (r *Replica) Record() protocol.MapConfig {
	core := r.core.lock()
	defer core.unlock()
	return core.MapConfig()
}

// InSync tells how many replicas the newest record has in sync.
func (r *Replica) InSync() int { return len(r.Record().InSync) }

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
