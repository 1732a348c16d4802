package protocol_test

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"time"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/failover"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/protocol/replication"
)

// faultMix selects the kinds and the frequency of faults. Each seed enables a different subset (swarm testing), because
// some violations need a long run without the other kinds.
type faultMix struct {
	slowNet, lossy, duplicates, slowDisk, fault bool

	kinds []func(*simulation)
	every time.Duration
}

func (w *simulation) drawFaults() faultMix {
	some := func() bool { return w.rng.IntN(2) == 0 }
	f := faultMix{
		slowNet: some(), lossy: some(), duplicates: some(), slowDisk: some(), fault: some(),
		every: 100*time.Millisecond + w.upTo(900*time.Millisecond),
	}
	for _, kind := range []func(*simulation){
		(*simulation).crash, (*simulation).loseDisk, (*simulation).freeze, (*simulation).cutLink, (*simulation).isolate,
		(*simulation).breakStream, (*simulation).killMonitor, (*simulation).freezeMonitor, (*simulation).transferLeadership, (*simulation).operate, (*simulation).powerLoss,
		(*simulation).switchOver, (*simulation).failOver, (*simulation).pauseAwhile, (*simulation).handOff, (*simulation).removeNode,
		(*simulation).cloneDirectory, (*simulation).moveNode, (*simulation).restoreBackup, (*simulation).hangMonitorDisks,
	} {
		if some() {
			f.kinds = append(f.kinds, kind)
		}
	}
	return f
}

// injectFaults injects faults at random intervals until the cluster is healed.
func (w *simulation) injectFaults() {
	w.after(w.upTo(2*w.faults.every), func() {
		if w.faultFree || len(w.faults.kinds) == 0 {
			return
		}
		if w.awaitsRebuild() && w.loss.rng.IntN(4) > 0 {
			w.injectFaults() // let the nodes learn about each other first
			return
		}
		kind := w.faults.kinds[w.rng.IntN(len(w.faults.kinds))]
		w.faultCount++
		if !slices.Contains(w.skip, w.faultCount) {
			kind(w)
		}
		w.injectFaults()
	})
}

func (w *simulation) anyNode() *node { return w.nodes[w.rng.IntN(len(w.nodes))] }

// stop kills n's process, if it is running, and restarts it after away.
func (w *simulation) stop(n *node, away time.Duration) {
	if w.endProcess(n) {
		w.after(away, func() { w.startProcess(n) })
	}
}

func (w *simulation) endProcess(n *node) bool {
	p := n.process
	if p == nil || p.dead {
		return false
	}
	p.die()
	if w.rng.IntN(2) == 0 { // the monitors notice the closed connection
		for _, m := range w.monitors {
			w.send(n.address, m.name, func() {
				m.event(func() { m.core.ConnClosed(n.name, p.me.Incarnation, w.now) })
			})
		}
	}
	return true
}

func (w *simulation) downtime() time.Duration {
	if w.rng.IntN(2) == 0 {
		return w.upTo(100 * time.Millisecond)
	}
	return w.upTo(3 * time.Second)
}

func (w *simulation) crash() { w.stop(w.anyNode(), w.downtime()) }

func (w *simulation) powerLoss() {
	for _, n := range w.nodes {
		w.stop(n, w.downtime())
	}
}

// loseDisk deletes a random node's directory, unless no other in-sync replica would remain.
func (w *simulation) loseDisk() {
	n := w.anyNode()
	if n.dir == nil || n.process == nil || n.process.dead {
		return
	}
	if w.hasOther(n.dir.uuid) {
		w.stop(n, w.downtime())
		w.tracef("%s loses %s", n.name, n.dir.uuid)
		n.dir.lost = true
		n.dir = nil
	}
}

func (w *simulation) freeze() {
	if p := w.anyNode().process; p != nil {
		w.tracef("%s is frozen", p.n.name)
		p.frozen = w.now.Add(w.downtime())
	}
}

func (w *simulation) cut(a, b string, d time.Duration) {
	w.tracef("%s to %s is partitioned for %s", a, b, d)
	w.cuts[[2]string{a, b}] = w.now.Add(d)
}

func (w *simulation) cutLink() {
	var ends []string
	for _, m := range w.monitors {
		ends = append(ends, m.name)
	}
	for _, n := range w.nodes {
		ends = append(ends, n.address)
	}
	a, b := ends[w.rng.IntN(len(ends))], ends[w.rng.IntN(len(ends))]
	d := w.downtime()
	w.cut(a, b, d)
	if w.rng.IntN(3) > 0 {
		w.cut(b, a, d)
	}
}

func (w *simulation) isolate() {
	n, d := w.anyNode(), w.downtime()
	for _, m := range w.monitors {
		w.cut(n.address, m.name, d)
		w.cut(m.name, n.address, d)
	}
	for _, o := range w.nodes {
		w.cut(n.address, o.address, d)
		w.cut(o.address, n.address, d)
	}
}

func (w *simulation) breakStream() {
	if p := w.anyNode().process; p != nil && !p.dead && p.in != nil {
		w.tracef("the stream of %s breaks", p.n.name)
		p.in.disconnect()
	}
}

func (w *simulation) killMonitor() {
	m := w.monitors[w.rng.IntN(len(w.monitors))]
	if m.dead {
		return
	}
	w.tracef("%s dies", m.name)
	m.dead = true
	w.after(w.downtime(), func() {
		if w.monitors[m.number] == m {
			w.startMonitor(m.number)
		}
	})
}

func (w *simulation) freezeMonitor() {
	m := w.monitors[w.rng.IntN(len(w.monitors))]
	w.tracef("%s is frozen", m.name)
	m.frozen = w.now.Add(w.downtime())
}

// operate applies a random operator command: a maintenance toggle or a membership change.
func (w *simulation) operate() {
	if w.rng.IntN(2) == 0 {
		w.apply(registry.Command{SetMaintenance: &registry.SetMaintenance{Node: w.anyNode().name, On: w.rng.IntN(2) == 0}})
		return
	}
	rec := w.reg.Maps[0]
	var members []protocol.UUID
	for _, i := range w.rng.Perm(len(w.nodes))[:w.reg.Settings.ReplicationFactor] {
		if n, ok := w.reg.Nodes[w.nodes[i].name]; ok {
			members = append(members, n.UUID)
		}
	}
	if rec.Epoch > 0 && len(members) > 0 {
		w.apply(registry.Command{SetMembers: &registry.SetMembers{Version: rec.Version, Members: members}})
	}
}

// heal clears all faults and stops injecting new ones.
func (w *simulation) heal() {
	w.tracef("all faults healed")
	w.faultFree = true
	w.cuts = map[[2]string]time.Time{}
	for i, m := range w.monitors {
		m.frozen, m.disk = w.now, monitorDisk{}
		if m.dead {
			w.startMonitor(i)
		}
	}
	w.pause(false)
	w.after(time.Second, func() {
		for len(w.clones) > 0 {
			w.retire(w.clones[0])
		}
	})
	for _, n := range w.nodes {
		n.degradation = degradation{}
		if n.process != nil {
			n.process.frozen = w.now
		}
		if _, ok := w.reg.Nodes[n.name]; ok {
			w.apply(registry.Command{SetMaintenance: &registry.SetMaintenance{Node: n.name}})
		}
	}
}

// The faults below clone, move and restore data directories, as operators and infrastructure do.

func newNode(name string) *node { return &node{name: name, address: name + ":1"} }

// cloneOf returns a clone of d that includes a random prefix of the unsynced records.
func (w *simulation) cloneOf(d *directory) *directory {
	c := *d
	c.records = slices.Clone(d.records[:d.durable+w.rng.IntN(len(d.records)-d.durable+1)])
	c.durable = len(c.records)
	return &c
}

// newAddress returns an unused address.
func (w *simulation) newAddress(n *node) string {
	w.addresses++
	return fmt.Sprintf("%s:%d", n.name, 1+w.addresses)
}

// cloneDirectory starts a second process on a clone of a random node's directory.
func (w *simulation) cloneDirectory() {
	if n := w.anyNode(); n.dir != nil && !w.awaitsRebuild() {
		w.startClone(&node{name: n.name, address: w.newAddress(n), dir: w.cloneOf(n.dir)})
	}
}

// startClone starts clone after a random delay. An operator later retires either clone or the original.
func (w *simulation) startClone(clone *node) {
	w.tracef("%s is cloned to %s", clone.dir.uuid, clone.address)
	w.clones = append(w.clones, clone)
	w.after(w.downtime(), func() {
		if slices.Contains(w.clones, clone) {
			w.startProcess(clone)
		}
	})
	w.after(2*time.Second+w.upTo(4*time.Second), func() { w.retire(clone) })
}

// retire stops and wipes whichever of clone and its original the cluster does not need.
func (w *simulation) retire(clone *node) {
	i := slices.Index(w.clones, clone)
	if i < 0 {
		return
	}
	w.clones = slices.Delete(w.clones, i, i+1)
	n := w.nodes[slices.IndexFunc(w.nodes, func(n *node) bool { return n.name == clone.name })]
	if w.prefers(clone, n) {
		*n, *clone = *clone, *n
		n.directories = max(n.directories, clone.directories)
		for _, m := range []*node{n, clone} {
			if m.process != nil {
				m.process.n = m
			}
		}
	}
	w.tracef("%s at %s is retired", clone.name, clone.address)
	if clone.process != nil && !clone.process.dead {
		clone.process.die()
	}
	if clone.dir != nil {
		clone.dir.lost = true
	}
	w.startProcess(n)
}

// prefers reports whether the cluster needs clone rather than n. The in-sync directory wins, or else the registered one. If
// n has lost the directory, clone is needed only as the last in-sync replica.
func (w *simulation) prefers(clone, n *node) bool {
	home, inSync := w.reg.Maps[0].Addresses[clone.dir.uuid]
	switch {
	case n.dir == nil || n.dir.uuid != clone.dir.uuid:
		return inSync && home == clone.address && !w.hasOther(clone.dir.uuid)
	case inSync:
		return home == clone.address
	}
	return w.reg.Nodes[n.name].Address == clone.address
}

// moveNode restarts a node at a new address. Half of the time, the old machine later restarts with its clone of the
// directory.
func (w *simulation) moveNode() {
	n := w.anyNode()
	if n.dir == nil || n.process == nil || n.process.dead {
		return
	}
	w.stop(n, w.downtime())
	old := n.address
	n.address = w.newAddress(n)
	w.tracef("%s moves from %s to %s", n.name, old, n.address)
	if w.rng.IntN(2) == 0 && !w.awaitsRebuild() {
		w.startClone(&node{name: n.name, address: old, dir: w.cloneOf(n.dir)})
	}
}

// restoreBackup restarts a node from an earlier backup of its directory.
func (w *simulation) restoreBackup() {
	n := w.anyNode()
	if n.dir == nil {
		return
	}
	uuid, backup := n.dir.uuid, w.cloneOf(n.dir)
	w.after(w.upTo(3*time.Second), func() {
		if !w.faultFree && n.dir != nil && n.dir.uuid == uuid && n.process != nil && !n.process.dead {
			w.stopUntil(n, func() bool { return w.tryRestore(n, backup) })
		}
	})
}

// stopUntil kills n's process and restarts it once ready returns true, or after 3s.
func (w *simulation) stopUntil(n *node, ready func() bool) {
	w.endProcess(n)
	until := w.now.Add(3 * time.Second)
	w.every(50*time.Millisecond, func() bool {
		if !n.process.dead {
			return false // already restarted by an operator
		}
		if !ready() && w.now.Before(until) {
			return true
		}
		w.startProcess(n)
		return false
	})
}

// hasOther reports whether an in-sync replica other than u still has its directory.
func (w *simulation) hasOther(u protocol.UUID) bool {
	return slices.ContainsFunc(w.reg.Maps[0].InSync, func(other protocol.UUID) bool {
		return other != u && w.directory(other) != nil
	})
}

// tryRestore replaces n's directory with backup, unless that could lose writes by design (DESIGN.md, section 7). A
// replica outside the in-sync set can always be restored. Otherwise the monitors must know of every acknowledged write,
// another replica must exist, and no old primary that is partitioned or still counts the dead process may accept the
// node.
func (w *simulation) tryRestore(n *node, backup *directory) bool {
	rec := w.reg.Maps[0]
	if n.dir == nil || n.dir.uuid != backup.uuid {
		return true // the directory was replaced in the meantime
	}
	if w.awaitsRebuild() {
		return false // the commit positions were lost with the registry
	}
	counts := rec.IsInSync(backup.uuid) || w.adding[backup.uuid] == rec.Version
	for _, m := range w.machines() {
		if p := m.process; p != nil && !p.dead && p.lead != nil {
			// A primary that has just resumed has not yet read the dead process's messages.
			if frozen := w.now.Before(p.frozen.Add(5 * time.Millisecond)); frozen || p.me != rec.Primary || w.acknowledgesFor(p, backup.uuid) {
				return false
			}
			counts = counts || slices.Contains(p.core.Primary().MaximalSet(), backup.uuid) // or is being added
		}
	}
	if counts && (w.reg.Committed[0].Compare(w.check.maxAcked) < 0 || !w.hasOther(backup.uuid)) {
		return false
	}
	w.tracef("%s returns with a backup of %s that ends at %s", n.name, backup.uuid, backup.last())
	backup.restored = true
	n.dir.lost, n.dir = true, backup
	return true
}

// acknowledgesFor reports whether primary could acknowledge writes based on what u's dead process had synced, because
// it has not noticed the disconnect or is waiting only for another replica.
func (w *simulation) acknowledgesFor(primary *process, u protocol.UUID) bool {
	return slices.ContainsFunc(primary.core.Primary().Peers(w.now), func(p replication.PeerStatus) bool {
		return p.UUID == u && (p.Connected || (p.InMaximalSet && p.Durable > w.check.maxAcked.Seq))
	})
}

// restartSuperseded restarts nodes whose incarnation was superseded by a clone that has since stopped, as the rejection
// message instructs operators to.
func (w *simulation) restartSuperseded() {
	for _, n := range w.nodes {
		stray := slices.ContainsFunc(w.clones, func(s *node) bool { return s.name == n.name })
		if p := n.process; !stray && p != nil && !p.dead && slices.Contains(w.reg.Nodes[n.name].Replaced, p.me) {
			w.stop(n, w.downtime())
		}
	}
}

// confirmMoves has an operator confirm the move of each in-sync replica that has no clone.
func (w *simulation) confirmMoves() {
	rec := w.reg.Maps[0]
	for _, n := range w.nodes {
		if n.dir == nil || !rec.IsInSync(n.dir.uuid) || rec.Addresses[n.dir.uuid] == n.address ||
			slices.ContainsFunc(w.clones, func(s *node) bool { return s.dir.uuid == n.dir.uuid }) {
			continue
		}
		w.monitor.event(func() {
			c, err := w.monitor.core.ConfirmMove(n.name, "somebody", w.now)
			if err != nil {
				w.tracef("move of %s rejected: %s", n.name, err)
				return
			}
			w.apply(registry.Command{Move: c})
		})
	}
}

// degradation describes faults that keep a node from serving although it sends heartbeats.
type degradation struct {
	unreachable bool      // ignores new connections but keeps existing ones
	drops       bool      // unreachable, and also drops inbound connections
	full        bool      // disk is full
	failed      bool      // disk probe fails
	slow        time.Time // when the disk stalled, or zero
}

// drawDegradation returns a random degradation. Disks fill up for even seeds and fail for odd ones.
func (w *simulation) drawDegradation(rng *rand.Rand) degradation {
	return []degradation{{unreachable: true}, {full: w.seed%2 == 0, failed: w.seed%2 == 1}, {slow: w.now}, {unreachable: true, drops: true}}[rng.IntN(4)]
}

// planDegradations degrades random nodes in one of three runs. It uses a separate RNG so as not to perturb a seed's
// other events.
func (w *simulation) planDegradations() {
	w.degradeRNG = rand.New(rand.NewPCG(w.seed, 3))
	w.runReachChecks()
	if w.degradeRNG.IntN(3) > 0 {
		return
	}
	var again func()
	again = func() {
		if w.faultFree {
			return
		}
		n := w.nodes[w.degradeRNG.IntN(len(w.nodes))]
		n.degradation = w.drawDegradation(w.degradeRNG)
		w.tracef("%s is degraded: %+v", n.name, n.degradation)
		w.after(time.Duration(w.degradeRNG.Int64N(int64(8*time.Second))), func() {
			if !w.faultFree {
				n.degradation = degradation{}
			}
		})
		w.after(time.Duration(w.degradeRNG.Int64N(int64(4*time.Second))), again)
	}
	w.after(2*time.Second, again)
}

// runReachChecks has the leader and every node check each node's reachability once per second.
func (w *simulation) runReachChecks() {
	for _, n := range w.nodes {
		if m := w.monitor; m != nil && m.isHealthy() {
			m.event(func() { m.core.Reached(n.name, w.responds(m.name, n), w.now) })
		}
		for _, o := range w.nodes {
			if p := o.process; p != nil && !p.dead && n != o && !w.now.Before(p.frozen) {
				if p.reachFailures == nil {
					p.reachFailures = map[string]int{}
				}
				p.reachFailures[n.name]++
				if w.responds(o.address, n) {
					p.reachFailures[n.name] = 0
				}
			}
		}
	}
	w.after(failover.ReachInterval, w.runReachChecks)
}

// responds reports whether n responds on a new connection from the given address.
func (w *simulation) responds(from string, n *node) bool {
	p := n.process
	return p != nil && !p.dead && !w.now.Before(p.frozen) && !n.degradation.unreachable && !w.isCut(from, n.address) && !w.isCut(n.address, from)
}

// addDegradation adds the node's disk faults and its unreachable peers to r.
func (p *process) addDegradation(r *protocol.NodeReport) {
	r.Disk.Full = p.n.degradation.full
	if p.n.degradation.failed {
		r.Disk.Failed = "read-only file system"
	}
	if since := p.n.degradation.slow; !since.IsZero() {
		r.Disk.OldestUnsyncedMS = p.w.now.Sub(since).Milliseconds()
	}
	for _, n := range p.w.nodes {
		if p.reachFailures[n.name] >= protocol.UnreachableAfter {
			r.Closed = append(r.Closed, n.name)
		}
	}
}

// degradedFailover checks that replacing degraded primaries does not cause flapping.
func (c *checker) degradedFailover(w *simulation, before protocol.MapConfig) {
	p := w.running(before.Primary.UUID)
	if !before.Relieved.IsZero() && p != nil && p.core.Serving() {
		c.fail(w, "degraded primary %s is replaced only %s after the previous one", p.n.name, w.now.Sub(before.Relieved))
	}
	c.degradedFailovers++
}

// degradePrimary degrades the primary of a healthy cluster, or all of its nodes, in one of three runs. A healthier
// standby must take over exactly once.
func (w *simulation) degradePrimary() {
	if w.degradeRNG.IntN(3) > 0 {
		return
	}
	w.runUntil(w.now.Add(3 * time.Second))
	if w.check.violation != "" || w.healthProblem() != "" {
		return
	}
	before, all, kind := w.reg.Maps[0], w.degradeRNG.IntN(3) == 0, w.drawDegradation(w.degradeRNG)
	for _, n := range w.nodes {
		if all || n.is(before.Primary.UUID) {
			n.degradation = kind
		}
	}
	w.tracef("primary is degraded: %+v, all nodes: %v", kind, all)
	better := !all && w.monitor.core.Prediction(0, w.now).Candidate != "" && (before.Relieved.IsZero() || !kind.slow.IsZero())
	end := w.now.Add(10 * time.Second)
	if better {
		end = w.now.Add(time.Minute) // an earlier fault may still count against the standby's disk
	}
	for w.now.Before(end) && w.check.violation == "" && (!better || w.reg.Maps[0].Epoch == before.Epoch) {
		w.runUntil(w.now.Add(200 * time.Millisecond))
	}
	if changed := w.reg.Maps[0].Epoch != before.Epoch; changed != better {
		w.check.fail(w, "primary is degraded (%+v, all nodes: %v), unexpected failover=%v: %+v", kind, all, changed, w.monitor.core.Prediction(0, w.now))
	}
	if inSync := w.reg.Maps[0].InSync; kind.drops && !better && len(inSync) > 1 {
		w.check.fail(w, "no standby takes over, and the primary still waits for %v", inSync)
	}
	w.checkNoFlapping(kind, better)
	for _, n := range w.nodes {
		n.degradation = degradation{}
	}
	w.recover()
}

// checkNoFlapping moves the fault to the new primary, and checks that the map does not fail back.
func (w *simulation) checkNoFlapping(kind degradation, moved bool) {
	if !moved || !kind.slow.IsZero() {
		return
	}
	w.runUntil(w.now.Add(5 * time.Second))
	epoch := w.reg.Maps[0].Epoch
	for _, n := range w.nodes {
		n.degradation = degradation{}
		if n.is(w.reg.Maps[0].Primary.UUID) {
			n.degradation = kind
		}
	}
	w.runUntil(w.now.Add(10 * time.Second))
	if w.check.violation == "" && w.reg.Maps[0].Epoch != epoch {
		w.check.fail(w, "the map failed back after the fault moved")
	}
}

// rejectsWrites reports whether n's disk keeps it from accepting writes.
func (n *node) rejectsWrites() bool {
	return n.degradation.full || n.degradation.failed || !n.degradation.slow.IsZero()
}

// reaches reports whether from can open a new stream to to.
func (w *simulation) reaches(from, to *node) bool {
	return !to.degradation.unreachable && !w.isCut(from.address, to.address) && !w.isCut(to.address, from.address)
}

// open returns the process listening at address, or nil. silent reports that the node there ignores new connections.
func (w *simulation) open(address string) (p *process, silent bool) {
	silent = slices.ContainsFunc(w.nodes, func(n *node) bool { return n.address == address && n.degradation.unreachable })
	return w.listening(address), silent
}

func (n *node) is(u protocol.UUID) bool { return n.dir != nil && n.dir.uuid == u }

// removeNode removes a random node. Once its data is no longer needed, it rejoins with an empty directory.
func (w *simulation) removeNode() {
	n := w.anyNode()
	w.monitor.event(func() {
		e := w.reg.Nodes[n.name]
		if err := w.monitor.core.CheckRemove(n.name, w.now); err != nil {
			w.tracef("monitor does not remove %s: %s", n.name, err)
			return
		}
		if _, ok := w.apply(registry.Command{Remove: &registry.Remove{Node: n.name}}); ok {
			w.tracef("%s is removed", n.name)
			old := e.UUID
			w.every(100*time.Millisecond, func() bool {
				if !w.reprovision(n, old) {
					return true
				}
				e := w.reg.Nodes[n.name] // a clone may have taken its place
				old = e.UUID
				return e.Removed
			})
		}
	})
}

// reprovision wipes a removed node's directory once it is no longer needed, and reports whether it is done.
func (w *simulation) reprovision(n *node, old protocol.UUID) bool {
	rec := w.reg.Maps[0]
	switch {
	case n.dir == nil:
		return true
	case slices.Contains(w.reg.Removed, n.dir.uuid):
	case n.dir.uuid != old:
		return w.reg.Nodes[n.name].UUID == n.dir.uuid // otherwise an earlier directory may have been restored
	case rec.IsMember(old) || rec.IsInSync(old) || rec.Primary.UUID == old:
		return false
	}
	w.tracef("%s gets an empty directory", n.name)
	w.stop(n, w.downtime())
	n.dir.lost, n.dir = true, nil
	return true
}

// replaced checks that spares replace one member at a time, and never the last in-sync replica.
func (c *checker) replaced(w *simulation, before, now protocol.MapConfig) {
	c.replacements++
	gone, come := without(before.Members, now.Members), without(now.Members, before.Members)
	if len(gone) > 1 || len(come) > 1 || len(now.Members) > w.reg.Settings.ReplicationFactor+1 {
		c.fail(w, "the members go from %v to %v, with replication factor %d", before.Members, now.Members, w.reg.Settings.ReplicationFactor)
	}
	staying := slices.DeleteFunc(slices.Clone(before.InSync), func(u protocol.UUID) bool { return slices.Contains(gone, u) })
	if len(staying) == 0 && (!slices.Contains(gone, before.Primary.UUID) || len(now.Members) == 0) {
		c.fail(w, "%v leave, and no other replica of %v has every record", gone, before.InSync)
	}
}

func without(us, others []protocol.UUID) []protocol.UUID {
	return slices.DeleteFunc(slices.Clone(us), func(u protocol.UUID) bool { return slices.Contains(others, u) })
}

// registryLoss is the state of a fault that wipes all monitors' disks in one of four runs. It uses a separate RNG so as
// not to perturb a seed's other events.
type registryLoss struct {
	rng     *rand.Rand
	count   int    // registries lost so far
	cluster string // the nodes' cluster ID; empty if nothing was lost
	rebuilt bool
	stale   bool // the disks were restored from a backup, not wiped
}

// planRegistryLoss decides whether and when the registry is lost.
func (w *simulation) planRegistryLoss() {
	w.loss.rng = rand.New(rand.NewPCG(w.seed, 2))
	if w.loss.rng.IntN(4) == 0 {
		w.after(1500*time.Millisecond+time.Duration(w.loss.rng.Int64N(int64(simFault))), w.loseRegistry)
		return
	}
	w.planStaleRegistry()
}

// awaitsRebuild reports whether the registry was lost and has not been rebuilt yet.
func (w *simulation) awaitsRebuild() bool { return w.loss.cluster != "" && !w.loss.rebuilt }

// loseRegistry restarts all monitors with empty disks. It first waits for every node to register, because an empty node
// could join the new cluster.
func (w *simulation) loseRegistry() {
	if w.faultFree {
		return
	}
	if !w.canLoseRegistry() {
		w.after(100*time.Millisecond, w.loseRegistry)
		return
	}
	settings, cluster := w.reg.Settings, w.reg.Cluster
	w.tracef("every monitor loses its disk")
	w.loss.cluster = cluster
	empty, _ := registry.Registry{}.Apply(registry.Command{Found: &registry.Found{
		Cluster: fmt.Sprintf("%s-%d", cluster, w.loss.count+1), Settings: settings,
	}})
	w.restartMonitors(empty)
}

// restartMonitors restarts all monitors with reg, and requests a rebuild until one is accepted.
func (w *simulation) restartMonitors(reg registry.Registry) {
	w.loss.count++
	w.reg = reg
	for i, m := range w.monitors {
		m.dead = true
		w.startMonitor(i)
	}
	w.monitor = w.monitors[0]
	w.every(100*time.Millisecond, func() bool {
		w.rebuild()
		return w.awaitsRebuild()
	})
}

func (w *simulation) canLoseRegistry() bool {
	for _, e := range w.reg.Nodes {
		if e.Removed {
			return false // it may be wiped, which only the registry can tell from data loss
		}
	}
	if w.reg.Maps[0].Epoch == 0 {
		return false
	}
	for _, s := range w.clones {
		if s.dir.cluster != w.reg.Cluster {
			return false // a clone that predates the node's join would join the new cluster
		}
		if w.reg.Maps[0].IsInSync(s.dir.uuid) {
			return false // only the registry knows which clone is in sync
		}
	}
	for _, n := range w.nodes {
		if n.dir == nil || n.dir.cluster != w.reg.Cluster || n.process == nil || n.process.dead {
			return false
		}
		if n.dir.restored && w.reg.Maps[0].IsInSync(n.dir.uuid) {
			return false // only the registry knows that it has lost records
		}
	}
	return true
}

// rebuild requests an unforced rebuild from a random node. The monitor rejects it while writes could be lost.
func (w *simulation) rebuild() {
	name := w.nodes[w.loss.rng.IntN(len(w.nodes))].name
	w.monitor.event(func() {
		if !w.monitor.isHealthy() || !w.awaitsRebuild() {
			return
		}
		c, err := w.monitor.core.Rebuild(failover.RebuildRequest{Node: name, Reason: "disks lost", By: "somebody"}, w.now)
		if err != nil {
			w.tracef("rebuild from %s rejected: %s", name, err)
			return
		}
		if _, ok := w.apply(registry.Command{Rebuild: c}); ok {
			w.loss.rebuilt = true
			w.check.rebuilds++
			w.tracef("registry rebuilt from %s", name)
		}
	})
}

// generationInterval is how often simulated monitors advance the registry generation.
const generationInterval = 250 * time.Millisecond

// planStaleRegistry restores all monitors from a stale backup in one of four runs that do not lose the registry.
func (w *simulation) planStaleRegistry() {
	if w.loss.rng.IntN(4) > 0 {
		return
	}
	w.after(time.Second+time.Duration(w.loss.rng.Int64N(int64(simFault/2))), func() {
		copied := w.reg
		w.after(generationInterval+time.Duration(w.loss.rng.Int64N(int64(simFault/4))), func() { w.restoreRegistry(copied) })
	})
}

// restoreRegistry restarts all monitors with copied, as soon as its staleness is detectable.
func (w *simulation) restoreRegistry(copied registry.Registry) {
	if w.faultFree {
		return
	}
	if copied.Cluster != w.reg.Cluster || !w.canLoseRegistry() || !w.isDetectablyStale(copied) {
		w.after(100*time.Millisecond, func() { w.restoreRegistry(copied) })
		return
	}
	w.tracef("the monitors return with the registry of v%d, generation %v", copied.Maps[0].Version, copied.Generations.Latest())
	w.loss.cluster, w.loss.stale = w.reg.Cluster, true
	w.restartMonitors(copied)
}

// isDetectablyStale reports whether every replica that copied lists as in sync has stored a newer generation. Otherwise
// the restore may be indistinguishable from a cluster-wide power loss (DESIGN.md, section 6).
func (w *simulation) isDetectablyStale(copied registry.Registry) bool {
	for _, n := range w.machines() {
		if d := n.dir; d != nil && copied.Maps[0].IsInSync(d.uuid) && copied.Generations.Knows(d.generation) {
			return false
		}
	}
	return copied.Maps[0].Epoch > 0
}

// isRegistryStale reports whether the registry is a stale backup, whose in-sync set cannot be trusted.
func (w *simulation) isRegistryStale() bool { return w.loss.stale && w.awaitsRebuild() }

// staleFlag checks that only a stale registry is flagged, and that only a rebuild clears the flag.
func (c *checker) staleFlag(w *simulation, command registry.Command, next registry.Registry) {
	was, is := w.reg.Generations.StaleFlag() != "", next.Generations.StaleFlag() != ""
	if is && !w.isRegistryStale() {
		c.fail(w, "a current registry is flagged as stale")
	}
	if was && is == (command.Rebuild != nil) {
		c.fail(w, "the registry was flagged as stale, and after %+v the flag is %v", command, is)
	}
}
