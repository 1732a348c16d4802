package replica

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	"understudy.example/appnode/replication"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
)

// Status returns the replica's report for the monitors. It never blocks on disk I/O.
func (r *Replica) Status() protocol.MapReport {
	now := time.Now()
	core := r.core.lock()
	defer core.unlock()
	s := protocol.MapReport{
		Map: r.opts.Map, Role: core.Role(), State: core.State(),
		Epoch: core.AcceptedEpoch(), Version: core.MapConfig().Version,
		Position: core.Last(), Durable: core.Durable(), Commit: core.Committed(),
		Serving: core.Serving() && !core.closed, Unverified: core.Unverified(),
	}
	if s.Serving {
		s.BytesWritten = r.records.writtenBytes.Load()
		s.ClientWrites = r.records.clientWrites.Load()
		s.BusyMS = max(r.primary.busySince.age(), r.control.busySince.age()).Milliseconds()
	}
	if e := r.primary.current; e != nil {
		s.DedupQuota = e.dedupWarnings.fullest(now)
		s.MemoryFull = e.memoryFull(now)
		s.OffersDeclined = e.offersDeclined(core)
	}
	view := r.published.view.Load()
	s.Keys, s.Bytes = view.Len(), view.Bytes()
	s.Limit = core.MapConfig().Limit
	if s.Role == protocol.RolePrimary {
		s.MaxBytes = r.published.memory.maxBytes()
		s.InternalKeys = view.InternalKeys()
		s.CachedBytes = view.CacheEntryBytes()
	}
	outOfSync := s.State == protocol.StateCatchingUp || s.State == protocol.StateAsync
	if r.standby.stream != nil {
		s.Upstream = r.standby.stream.upstream()
	}
	if cause := r.standby.currentFault(core); cause != nil && outOfSync {
		s.Fault = problem.Truncate(cause.Error(), protocol.MaxFaultLength)
		s.Diverged = errors.Is(cause, replication.ErrCommitConflict)
	}
	for _, p := range core.Primary().Peers(now) {
		s.Peers = append(s.Peers, protocol.PeerReport{
			UUID: p.UUID, Connected: p.Connected, InMaximalSet: p.InMaximalSet,
			Durable: p.Durable, LagMS: p.Lag.Milliseconds(), WriteDelayMS: p.WriteDelay.Milliseconds(),
		})
	}
	return s
}

// PrimaryLastContact returns the primary in the latest configuration and the time this standby last received a frame
// from it. The time is zero if no frame has arrived or this replica is the primary.
func (r *Replica) PrimaryLastContact() (primary protocol.UUID, at time.Time) {
	lastContact := r.standby.lastSeen.load()
	core := r.core.lock()
	defer core.unlock()
	config := core.MapConfig()
	if lastContact.IsZero() || config.Epoch == 0 || config.Primary.UUID == r.opts.Self.UUID {
		return config.Primary.UUID, time.Time{}
	}
	return config.Primary.UUID, lastContact
}

// AsyncLastContacts returns the time each asynchronous standby last responded on its stream. The result is empty unless
// this replica is the primary.
func (r *Replica) AsyncLastContacts() map[protocol.UUID]time.Time {
	core := r.core.lock()
	defer core.unlock()
	lastContact := r.streams.asyncLastSeen
	maps.DeleteFunc(lastContact, func(u protocol.UUID, _ time.Time) bool { return !core.MapConfig().IsAsync(u) })
	return maps.Clone(lastContact)
}

// CheckServing returns nil if this replica is a serving primary, or an error explaining why it is not.
func (r *Replica) CheckServing(context.Context) error {
	if r.core.serving.Load() {
		return nil
	}
	core := r.core.lock()
	defer core.unlock()
	return core.notServingError()
}

// HasData reports whether any record has been applied.
func (r *Replica) HasData() bool { return r.published.view.Load().Position().Seq > 0 }

// IsBlank reports whether a forced failover left the map without keys. See IsBlank of [store.ReadView].
func (r *Replica) IsBlank() bool { return r.published.view.Load().IsBlank() }

// MapConfig returns the latest configuration accepted by this replica.
func (r *Replica) MapConfig() protocol.MapConfig {
	core := r.core.lock()
	defer core.unlock()
	return core.MapConfig()
}

// InSyncCount returns the size of the in-sync set in the latest configuration.
func (r *Replica) InSyncCount() int { return len(r.MapConfig().InSync) }

// AddDisconnected adds to out the members that have no stream from this replica. It does nothing unless the replica is
// a serving primary.
func (r *Replica) AddDisconnected(out map[protocol.UUID]bool) {
	core := r.core.lock()
	defer core.unlock()
	if !core.Serving() {
		return
	}
	peers := core.Primary().Peers(time.Now())
	for _, u := range core.MapConfig().Members {
		isConnected := func(p replication.PeerStatus) bool { return p.UUID == u && p.Connected }
		if u != r.opts.Self.UUID && !slices.ContainsFunc(peers, isConnected) {
			out[u] = true
		}
	}
}

// CanExit reports whether a node that is shutting down has no role in this map left to hand over.
func (r *Replica) CanExit() bool {
	core := r.core.lock()
	defer core.unlock()
	return core.CanExit()
}

// stuckLoopTimeout is how long one control loop iteration may take before the replica is considered stuck. The longest
// expected wait is a single disk write.
const stuckLoopTimeout = 10 * time.Second

// CheckAlive returns an error if the control loop is stuck.
func (r *Replica) CheckAlive() error {
	if age := time.Since(r.control.lastIteration.load()); age > stuckLoopTimeout {
		return fmt.Errorf("control loop of map %d has been stuck for %s", r.opts.Map, age.Round(time.Second))
	}
	return nil
}
