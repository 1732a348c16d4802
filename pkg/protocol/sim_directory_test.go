package protocol_test

import (
	"fmt"
	"slices"
	"time"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/protocol/replication"
)

// The faults in this file copy, move and restore data directories, as operators and
// machines do.

func newNode(name string) *node { return &node{name: name, address: name + ":1"} }

// copyOf returns a copy of a directory, with a random part of what was not synced.
func (w *world) copyOf(d *directory) *directory {
	c := *d
	c.records = slices.Clone(d.records[:d.durable+w.rng.IntN(len(d.records)-d.durable+1)])
	c.durable = len(c.records)
	return &c
}

// newAddress returns an unused address.
func (w *world) newAddress(n *node) string {
	w.addresses++
	return fmt.Sprintf("%s:%d", n.name, 1+w.addresses)
}

// copyDirectory starts a second process on a copy of a node's directory.
func (w *world) copyDirectory() {
	if n := w.anyNode(); n.dir != nil && !w.unadopted() {
		w.stray(&node{name: n.name, address: w.newAddress(n), dir: w.copyOf(n.dir)})
	}
}

// stray starts a machine with a copy after a while. Later an operator stops one of the
// two machines.
func (w *world) stray(s *node) {
	w.tell("%s is copied to %s", s.dir.uuid, s.address)
	w.strays = append(w.strays, s)
	w.after(w.away(), func() {
		if slices.Contains(w.strays, s) {
			w.startProcess(s)
		}
	})
	w.after(2*time.Second+w.upTo(4*time.Second), func() { w.retire(s) })
}

// retire stops the one of two machines with the same directory that the cluster does
// not need, and deletes its data.
func (w *world) retire(s *node) {
	i := slices.Index(w.strays, s)
	if i < 0 {
		return
	}
	w.strays = slices.Delete(w.strays, i, i+1)
	n := w.nodes[slices.IndexFunc(w.nodes, func(n *node) bool { return n.name == s.name })]
	if w.prefers(s, n) {
		*n, *s = *s, *n
		n.lives = max(n.lives, s.lives)
		for _, m := range []*node{n, s} {
			if m.process != nil {
				m.process.n = m
			}
		}
	}
	w.tell("%s at %s is stopped for good", s.name, s.address)
	if s.process != nil && !s.process.dead {
		s.process.die()
	}
	if s.dir != nil {
		s.dir.lost = true
	}
	w.startProcess(n)
}

// prefers reports whether the cluster needs the directory of s and not that of n: the
// one that is in sync, or else the registered one. If n has lost that directory, s is
// needed only if it has the last copy that counts.
func (w *world) prefers(s, n *node) bool {
	home, inSync := w.reg.Maps[0].Addresses[s.dir.uuid]
	switch {
	case n.dir == nil || n.dir.uuid != s.dir.uuid:
		return inSync && home == s.address && !w.hasOther(s.dir.uuid)
	case inSync:
		return home == s.address
	}
	return w.reg.Nodes[n.name].Address == s.address
}

// moveNode restarts a node at another address. In half of the cases its old machine,
// which still has the directory, starts again later.
func (w *world) moveNode() {
	n := w.anyNode()
	if n.dir == nil || n.process == nil || n.process.dead {
		return
	}
	w.stop(n, w.away())
	old := n.address
	n.address = w.newAddress(n)
	w.tell("%s moves from %s to %s", n.name, old, n.address)
	if w.rng.IntN(2) == 0 && !w.unadopted() {
		w.stray(&node{name: n.name, address: old, dir: w.copyOf(n.dir)})
	}
}

// restoreBackup restarts a node with an older state of its directory.
func (w *world) restoreBackup() {
	n := w.anyNode()
	if n.dir == nil {
		return
	}
	uuid, backup := n.dir.uuid, w.copyOf(n.dir)
	w.after(w.upTo(3*time.Second), func() {
		if !w.calm && n.dir != nil && n.dir.uuid == uuid && n.process != nil && !n.process.dead {
			w.stopFor(n, func() bool { return w.restores(n, backup) })
		}
	})
}

// stopFor stops a node's process. It starts it again when ready returns true, or after
// 3 s.
func (w *world) stopFor(n *node, ready func() bool) {
	w.endProcess(n)
	until := w.now.Add(3 * time.Second)
	w.every(50*time.Millisecond, func() bool {
		if !n.process.dead {
			return false // an operator has started it meanwhile
		}
		if !ready() && w.now.Before(until) {
			return true
		}
		w.startProcess(n)
		return false
	})
}

// hasOther reports whether another replica in sync still has its directory.
func (w *world) hasOther(u protocol.UUID) bool {
	return slices.ContainsFunc(w.reg.Maps[0].InSync, func(other protocol.UUID) bool {
		return other != u && w.directory(other) != nil
	})
}

// restores replaces a node's directory by the backup, unless that may lose writes by
// design (DESIGN.md, section 7). It is allowed if the replica is not in sync. Otherwise
// the monitors must know everything that was acknowledged, another copy must exist, and
// no old primary that is cut off or still counts the ended process may accept the node.
func (w *world) restores(n *node, backup *directory) bool {
	rec := w.reg.Maps[0]
	if n.dir == nil || n.dir.uuid != backup.uuid {
		return true // it has an empty directory meanwhile
	}
	if w.unadopted() {
		return false // the record of what is committed is lost with the registry
	}
	counts := rec.IsInSync(backup.uuid) || w.adding[backup.uuid] == rec.Version
	for _, m := range w.machines() {
		if p := m.process; p != nil && !p.dead && p.lead != nil {
			// One that was frozen until now has not read yet what the ended process sent it.
			if frozen := w.now.Before(p.frozen.Add(5 * time.Millisecond)); frozen || p.me != rec.Primary || w.acknowledgesFor(p, backup.uuid) {
				return false
			}
			counts = counts || slices.Contains(p.core.Primary().View(), backup.uuid) // or is about to count
		}
	}
	if counts && (w.reg.Committed[0].Compare(w.check.top) < 0 || !w.hasOther(backup.uuid)) {
		return false
	}
	w.tell("%s returns with a backup of %s that ends at %s", n.name, backup.uuid, backup.last())
	backup.older = true
	n.dir.lost, n.dir = true, backup
	return true
}

// acknowledgesFor reports whether a primary would acknowledge writes because of what the
// ended process of a standby had on disk: it has not noticed the end, or it waits only for
// another replica.
func (w *world) acknowledgesFor(primary *process, u protocol.UUID) bool {
	return slices.ContainsFunc(primary.core.Primary().Peers(w.now), func(p replication.PeerView) bool {
		return p.UUID == u && (p.Connected || p.InView && p.Durable > w.check.top.Seq)
	})
}

// startAgain restarts a node whose boot was replaced by a process on a copy that is
// stopped now. The node's refusal asks the operator for that.
func (w *world) startAgain() {
	for _, n := range w.nodes {
		stray := slices.ContainsFunc(w.strays, func(s *node) bool { return s.name == n.name })
		if p := n.process; !stray && p != nil && !p.dead && slices.Contains(w.reg.Nodes[n.name].Replaced, p.me) {
			w.stop(n, w.away())
		}
	}
}

// confirmMoves makes an operator confirm the move of a replica in sync, if no other
// machine has its directory.
func (w *world) confirmMoves() {
	rec := w.reg.Maps[0]
	for _, n := range w.nodes {
		if n.dir == nil || !rec.IsInSync(n.dir.uuid) || rec.Addresses[n.dir.uuid] == n.address ||
			slices.ContainsFunc(w.strays, func(s *node) bool { return s.dir.uuid == n.dir.uuid }) {
			continue
		}
		w.monitor.event(func() {
			c, err := w.monitor.core.Moved(n.name, "somebody", w.now)
			if err != nil {
				w.tell("%s is not taken for moved: %s", n.name, err)
				return
			}
			w.apply(registry.Command{Move: c})
		})
	}
}
