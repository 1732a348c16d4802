package failover

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"time"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
)

// watchedNode is what the monitor knows about one node name.
type watchedNode struct {
	m     *Monitor
	name  string
	entry registry.NodeEntry // zero before the node is registered
	// report and heard belong to the registered boot. heard is by the monitor's clock,
	// zero if it was never heard.
	report        protocol.NodeReport
	heard         time.Time
	lastHeartbeat time.Time // heard also counts answers to probes
	probedAt      time.Time // when it was last probed because it sends no heartbeats: see ask
	suspicion     *suspicion
	down          bool
	downAt        time.Time
	suspectedAt   time.Time // if it is down: when the suspicion began
	heardByPeer   peerSight // if it is suspected: which other monitor hears it
	// closedAt is the number of the newest probe when the node's connection closed,
	// until the node is heard again. 0 means that the connection is open.
	closedAt uint64
	// claim is another boot or directory that reports under this name.
	claim         *claim
	proposedEntry registry.NodeEntry // the entry that was last proposed, and when
	proposedAt    time.Time
	// spareRequested means that the history already asks for another machine in its
	// place.
	spareRequested bool
	// missing is since when the node has been silent, without the time in which the
	// monitor could hear no node. Zero means since the monitor started.
	missing  time.Time
	forgetAt time.Time // when the deletion of its entry was last proposed
	reach    reach     // since its last start
	slowest  slowest
	// stalledAt is when it last reported a write that took DiskStall.
	stalledAt time.Time
	// fullSince is since when it has reported a full disk; zero if the disk has room.
	fullSince time.Time
	// ailedAt is when it last reported a full disk, or left a question on a new connection unanswered.
	ailedAt time.Time
}

func (m *Monitor) node(name string) *watchedNode {
	w := m.nodes[name]
	if w == nil {
		w = &watchedNode{m: m, name: name}
		m.nodes[name] = w
	}
	return w
}

// adoptEntry sets the registered entry. If the boot or the directory is new, it takes
// over the report from the claim.
func (w *watchedNode) adoptEntry(e registry.NodeEntry) {
	changed := w.entry.UUID != e.UUID || w.entry.Boot != e.Boot
	w.entry = e
	if !changed {
		return
	}
	w.report, w.heard, w.suspicion, w.down, w.closedAt = protocol.NodeReport{}, time.Time{}, nil, false, 0
	w.reach = reach{}
	w.missing = time.Time{}
	if c := w.claim; c != nil && c.report.UUID == e.UUID && c.report.Boot == e.Boot {
		w.report, w.heard, w.lastHeartbeat, w.missing = c.report, c.heard, c.heard, c.heard
	}
	w.claim = nil
}

// adoptRefused takes over the last report from before the node was registered, if it was
// refused then. Otherwise it would count as silent until the next heartbeat.
func (w *watchedNode) adoptRefused() {
	if n, known := w.m.refused.take(w.entry); known && w.heard.IsZero() && w.matches(n.report) {
		w.report, w.heard = n.report, n.heard
	}
}

// boot returns the registered data directory and boot.
func (w *watchedNode) boot() protocol.ReplicaBoot {
	return protocol.ReplicaBoot{UUID: w.entry.UUID, Boot: w.entry.Boot}
}

func (w *watchedNode) matches(n protocol.NodeReport) bool {
	return w.entry.UUID == n.UUID && w.entry.Boot == n.Boot
}

// whyLastChoice returns why a replica is promoted only if there is no other, or "".
func (w *watchedNode) whyLastChoice(rec protocol.MapConfig) string {
	switch {
	case w.entry.Removed:
		return w.name + " is removed from the cluster"
	case w.entry.Maintenance:
		return w.name + " is in maintenance: end that with client -maintenance " + w.name + "=off"
	case w.report.Stopping:
		return w.name + " is stopping: start it again"
	case rec.IsLeaving(w.entry.UUID):
		return w.name + " is leaving the in-sync set"
	}
	return w.whyDiskFull()
}

// whyWrongCopy returns why the node's data directory is not the copy that is in sync,
// and what to do about it; "" if it is.
func (w *watchedNode) whyWrongCopy(rec protocol.MapConfig) string {
	if rec.Addresses[w.entry.UUID] != w.entry.Address {
		return w.entry.Misplaced(rec)
	}
	known, end := w.entry.Committed[rec.Map], w.report.Map(rec.Map).Position
	if end.Compare(known) < 0 && known.Epoch >= rec.OverrideEpoch {
		return fmt.Sprintf("%s came back with a journal that ends at %s, and everything up to %s was committed before: its data directory is an older copy; bring back the newest one", w.name, end, known)
	}
	return ""
}

// whyUnhealthyOrFull returns why a node cannot hold another copy, and what to do about
// it; "" if it can.
func (w *watchedNode) whyUnhealthyOrFull(id protocol.MapID, now time.Time) string {
	return cmp.Or(w.whyUnhealthy(id, now), w.whyDiskFull())
}

// whyUnhealthy returns why a node cannot take part, and what to do about it; "" if it
// can. A full disk does not count: the node can still answer reads.
func (w *watchedNode) whyUnhealthy(id protocol.MapID, now time.Time) string {
	expiry := w.expiry()
	switch {
	case w.isOldAddressSilent() && w.claim.why != "" && now.Sub(w.claim.heard) <= expiry:
		return w.claim.why // it is set at the claim's next report
	case w.down:
		return w.name + " is down: start it again"
	case w.suspicion != nil && w.suspicion.closed:
		return w.name + " has just closed its connection: wait a moment, until it is known whether it is down"
	case w.heard.IsZero() || now.Sub(w.heard) > expiry:
		return w.name + " has not been heard: check it and its network"
	case w.report.Map(id).IsCorrupt():
		return w.name + " has a damaged journal: another copy is needed"
	case w.report.Disk.Unsynced() >= w.m.cfg.DiskStall:
		return w.name + " waits for its disk: check it"
	}
	return w.whyClosed()
}

// whyDiskFull returns a sentence if the node's disk is full, or "".
func (w *watchedNode) whyDiskFull() string {
	if !w.report.Disk.Full {
		return ""
	}
	return w.name + " has a full disk: make room on it"
}

// isMissing reports whether a node has been silent for so long that a spare replaces
// it. Time in which this monitor was suspended does not count. Nodes in maintenance are
// expected to return.
func (w *watchedNode) isMissing(now time.Time) bool {
	after := time.Duration(w.m.reg.Settings.ReplaceAfter)
	return after > 0 && w.down && !w.entry.Maintenance && now.Sub(later(w.missing, w.m.began)) >= after
}

func sortedKeys[K cmp.Ordered, V any](m map[K]V) []K { return slices.Sorted(maps.Keys(m)) }

func later(a, b time.Time) time.Time {
	if a.After(b) {
		return a
	}
	return b
}
