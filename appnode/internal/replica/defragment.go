package replica

import (
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/store"
)

// This file finishes the defragmentation of an idle map, which writes would otherwise advance. Each step yields an
// equivalent state at the same position, so it is published without a record. The steps run without the core lock, and
// stop until the next tick when a write intervenes.

// maxDefragmentSteps limits a standby's steps per tick, because the same goroutine writes the snapshots.
const maxDefragmentSteps = 256

// ReadView returns the published state, for managing its memory. Reads from it may be stale.
func (r *Replica) ReadView() *store.ReadView { return r.published.view.Load() }

// OldStates returns the states that long reads and snapshot transfers can give up if memory is short. It omits those
// that retain less than minBytes.
func (r *Replica) OldStates(minBytes int64) []store.OldState {
	return append(r.published.view.Load().OldStates(minBytes), r.streams.overtakenTransfers(minBytes)...)
}

// defragment takes the steps on a standby. On a primary it leaves them to the writer, which owns the latest state.
func (r *Replica) defragment() {
	if !r.published.view.Load().NeedsDefragmenting() {
		return
	}

	core := r.core.lock()
	epoch := r.primary.current
	isStandby := core.Role() == protocol.RoleStandby
	core.unlock()

	switch {
	case epoch != nil:
		epoch.mayDefragment.Store(true)
		epoch.wake.Notify()
	case isStandby:
		m := r.published.view.Load().Map()
		for range maxDefragmentSteps {
			if view := r.records.defragment(m); view == nil {
				return
			}
		}
	}
}

// defragment takes one step if a tick has allowed it, and wakes the writer for the next. Only the writer may call it.
func (e *primaryEpoch) defragment() {
	if !e.mayDefragment.Load() {
		return
	}

	view := e.records.defragment(e.latest)
	if view == nil {
		e.mayDefragment.Store(false)
		return
	}

	e.lastAppended = view
	e.published.memory.setEvaluatedView(view)
	e.wake.Notify()
}

// defragment takes one step on m, and publishes and returns the result. It returns nil if nothing is left to do, or if m
// is not at the published position.
func (r *records) defragment(m *store.Map) *store.ReadView {
	if current := r.published.view.Load(); !current.NeedsDefragmenting() || current.Position() != m.Position() {
		return nil
	}
	m.Defragment()
	view := m.ReadView()

	core := r.core.lock()
	defer core.unlock()
	if core.closed || !r.canPublish(core) || r.job != nil || r.applied.Position() != view.Position() {
		return nil
	}

	r.applied = view
	r.replay = nil
	r.published.set(core, view)
	return view
}
