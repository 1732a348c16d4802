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

// faultMix says how often each kind of fault occurs. Each seed has its own mix: some
// violations need a long time without the other kinds.
type faultMix struct {
	slowNet, lossy, copies, slowDisk, fault bool

	kinds []func(*world)
	every time.Duration
}

func (w *world) drawFaults() faultMix {
	some := func() bool { return w.rng.IntN(2) == 0 }
	f := faultMix{
		slowNet: some(), lossy: some(), copies: some(), slowDisk: some(), fault: some(),
		every: 100*time.Millisecond + w.upTo(900*time.Millisecond),
	}
	for _, kind := range []func(*world){
		(*world).crash, (*world).loseDisk, (*world).freeze, (*world).cutLink, (*world).isolate,
		(*world).breakStream, (*world).killMonitor, (*world).freezeMonitor, (*world).yield, (*world).operate, (*world).powerCut,
		(*world).switchOver, (*world).failOver, (*world).pauseAwhile, (*world).handOff, (*world).removeNode,
		(*world).copyDirectory, (*world).moveNode, (*world).restoreBackup, (*world).hangMonitorDisks,
	} {
		if some() {
			f.kinds = append(f.kinds, kind)
		}
	}
	return f
}

// harm causes a random fault now and then.
func (w *world) harm() {
	w.after(w.upTo(2*w.faults.every), func() {
		if w.calm || len(w.faults.kinds) == 0 {
			return
		}
		if w.unadopted() && w.loss.rng.IntN(4) > 0 {
			w.harm() // the nodes must first learn about each other
			return
		}
		kind := w.faults.kinds[w.rng.IntN(len(w.faults.kinds))]
		w.harms++
		if !slices.Contains(w.skip, w.harms) {
			kind(w)
		}
		w.harm()
	})
}

func (w *world) anyNode() *node { return w.nodes[w.rng.IntN(len(w.nodes))] }

// stop ends a node's process if it runs, and starts it again after a while.
func (w *world) stop(n *node, away time.Duration) {
	if w.endProcess(n) {
		w.after(away, func() { w.startProcess(n) })
	}
}

func (w *world) endProcess(n *node) bool {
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

func (w *world) away() time.Duration {
	if w.rng.IntN(2) == 0 {
		return w.upTo(100 * time.Millisecond)
	}
	return w.upTo(3 * time.Second)
}

func (w *world) crash() { w.stop(w.anyNode(), w.away()) }

func (w *world) powerCut() {
	for _, n := range w.nodes {
		w.stop(n, w.away())
	}
}

// loseDisk deletes a node's directory, unless it is the last one of the in-sync set.
func (w *world) loseDisk() {
	n := w.anyNode()
	if n.dir == nil || n.process == nil || n.process.dead {
		return
	}
	if w.hasOther(n.dir.uuid) {
		w.stop(n, w.away())
		w.tell("%s loses %s", n.name, n.dir.uuid)
		n.dir.lost = true
		n.dir = nil
	}
}

func (w *world) freeze() {
	if p := w.anyNode().process; p != nil {
		w.tell("%s is frozen", p.n.name)
		p.frozen = w.now.Add(w.away())
	}
}

func (w *world) cut(a, b string, d time.Duration) {
	w.tell("%s to %s is cut for %s", a, b, d)
	w.cuts[[2]string{a, b}] = w.now.Add(d)
}

func (w *world) cutLink() {
	var ends []string
	for _, m := range w.monitors {
		ends = append(ends, m.name)
	}
	for _, n := range w.nodes {
		ends = append(ends, n.address)
	}
	a, b := ends[w.rng.IntN(len(ends))], ends[w.rng.IntN(len(ends))]
	d := w.away()
	w.cut(a, b, d)
	if w.rng.IntN(3) > 0 {
		w.cut(b, a, d)
	}
}

func (w *world) isolate() {
	n, d := w.anyNode(), w.away()
	for _, m := range w.monitors {
		w.cut(n.address, m.name, d)
		w.cut(m.name, n.address, d)
	}
	for _, o := range w.nodes {
		w.cut(n.address, o.address, d)
		w.cut(o.address, n.address, d)
	}
}

func (w *world) breakStream() {
	if p := w.anyNode().process; p != nil && !p.dead && p.in != nil {
		w.tell("the stream of %s breaks", p.n.name)
		p.in.broken()
	}
}

func (w *world) killMonitor() {
	m := w.monitors[w.rng.IntN(len(w.monitors))]
	if m.dead {
		return
	}
	w.tell("%s dies", m.name)
	m.dead = true
	w.after(w.away(), func() {
		if w.monitors[m.number] == m {
			w.startMonitor(m.number)
		}
	})
}

func (w *world) freezeMonitor() {
	m := w.monitors[w.rng.IntN(len(w.monitors))]
	w.tell("%s is frozen", m.name)
	m.frozen = w.now.Add(w.away())
}

// operate gives random orders of an operator: maintenance, and changes of the members.
func (w *world) operate() {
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

// heal ends every fault.
func (w *world) heal() {
	w.tell("everything is healed")
	w.calm = true
	w.cuts = map[[2]string]time.Time{}
	for i, m := range w.monitors {
		m.frozen, m.disk = w.now, monitorDisk{}
		if m.dead {
			w.startMonitor(i)
		}
	}
	w.pause(false)
	w.after(time.Second, func() {
		for len(w.strays) > 0 {
			w.retire(w.strays[0])
		}
	})
	for _, n := range w.nodes {
		n.ails = ailment{}
		if n.process != nil {
			n.process.frozen = w.now
		}
		if _, ok := w.reg.Nodes[n.name]; ok {
			w.apply(registry.Command{SetMaintenance: &registry.SetMaintenance{Node: n.name}})
		}
	}
}

// The following faults copy, move and restore data directories, as operators and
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
			counts = counts || slices.Contains(p.core.Primary().MaximalSet(), backup.uuid) // or is about to count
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
	return slices.ContainsFunc(primary.core.Primary().Peers(w.now), func(p replication.PeerStatus) bool {
		return p.UUID == u && (p.Connected || (p.InMaximalSet && p.Durable > w.check.top.Seq))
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
			c, err := w.monitor.core.ConfirmMove(n.name, "somebody", w.now)
			if err != nil {
				w.tell("%s is not taken for moved: %s", n.name, err)
				return
			}
			w.apply(registry.Command{Move: c})
		})
	}
}

// ailment is what keeps a node from serving others while it runs and sends heartbeats.
type ailment struct {
	closed bool      // it answers no new connections, and keeps those that it has
	drops  bool      // it is closed, and loses the connections to its port as well
	full   bool      // its disk has no room
	failed bool      // the probe of its disk fails
	slow   time.Time // since when its disk has not completed a write; zero: it does
}

// drawAilment returns one of the kinds. Disks fill up with even seeds, and fail with odd ones.
func (w *world) drawAilment(rng *rand.Rand) ailment {
	return []ailment{{closed: true}, {full: w.seed%2 == 0, failed: w.seed%2 == 1}, {slow: w.now}, {closed: true, drops: true}}[rng.IntN(4)]
}

// planAilments has nodes ail now and then, in one of three simulated clusters. It has its
// own random numbers, so that all other events of a seed stay the same.
func (w *world) planAilments() {
	w.ails = rand.New(rand.NewPCG(w.seed, 3))
	w.ask()
	if w.ails.IntN(3) > 0 {
		return
	}
	var again func()
	again = func() {
		if w.calm {
			return
		}
		n := w.nodes[w.ails.IntN(len(w.nodes))]
		n.ails = w.drawAilment(w.ails)
		w.tell("%s ails: %+v", n.name, n.ails)
		w.after(time.Duration(w.ails.Int64N(int64(8*time.Second))), func() {
			if !w.calm {
				n.ails = ailment{}
			}
		})
		w.after(time.Duration(w.ails.Int64N(int64(4*time.Second))), again)
	}
	w.after(2*time.Second, again)
}

// ask has the leading monitor and every node ask others on new connections, each second.
func (w *world) ask() {
	for _, n := range w.nodes {
		if m := w.monitor; m != nil && m.well() {
			m.event(func() { m.core.Reached(n.name, w.responds(m.name, n), w.now) })
		}
		for _, o := range w.nodes {
			if p := o.process; p != nil && !p.dead && n != o && !w.now.Before(p.frozen) {
				if p.unanswered == nil {
					p.unanswered = map[string]int{}
				}
				p.unanswered[n.name]++
				if w.responds(o.address, n) {
					p.unanswered[n.name] = 0
				}
			}
		}
	}
	w.after(failover.ReachInterval, w.ask)
}

// responds reports whether a node answers on a new connection.
func (w *world) responds(from string, n *node) bool {
	p := n.process
	return p != nil && !p.dead && !w.now.Before(p.frozen) && !n.ails.closed && !w.isCut(from, n.address) && !w.isCut(n.address, from)
}

// addAilments adds to a report what ails the node, and which others it does not reach.
func (p *process) addAilments(r *protocol.NodeReport) {
	r.Disk.Full = p.n.ails.full
	if p.n.ails.failed {
		r.Disk.Failed = "read-only file system"
	}
	if since := p.n.ails.slow; !since.IsZero() {
		r.Disk.OldestUnsyncedMS = p.w.now.Sub(since).Milliseconds()
	}
	for _, n := range p.w.nodes {
		if p.unanswered[n.name] >= protocol.UnreachableAfter {
			r.Closed = append(r.Closed, n.name)
		}
	}
}

// relieves checks that a map does not change its primary again and again.
func (c *checker) relieves(w *world, before protocol.MapConfig) {
	p := w.running(before.Primary.UUID)
	if !before.Relieved.IsZero() && p != nil && p.core.Serving() {
		c.fail(w, "%s is relieved, and the primary was relieved %s ago", p.n.name, w.now.Sub(before.Relieved))
	}
	c.reliefs++
}

// ail has the primary of a cluster that is well ail, or all nodes, in one of three worlds. A standby takes over if it
// does better, once, and does not hand the map back.
func (w *world) ail() {
	if w.ails.IntN(3) > 0 {
		return
	}
	w.runUntil(w.now.Add(3 * time.Second))
	if w.check.broken != "" || w.whole() != "" {
		return
	}
	before, all, kind := w.reg.Maps[0], w.ails.IntN(3) == 0, w.drawAilment(w.ails)
	for _, n := range w.nodes {
		if all || n.is(before.Primary.UUID) {
			n.ails = kind
		}
	}
	w.tell("the primary ails: %+v, all nodes: %v", kind, all)
	better := !all && w.monitor.core.Prediction(0, w.now).Candidate != "" && (before.Relieved.IsZero() || !kind.slow.IsZero())
	end := w.now.Add(10 * time.Second)
	if better {
		end = w.now.Add(time.Minute) // an earlier ailment may count against the standby's disk
	}
	for w.now.Before(end) && w.check.broken == "" && (!better || w.reg.Maps[0].Epoch == before.Epoch) {
		w.runUntil(w.now.Add(200 * time.Millisecond))
	}
	if changed := w.reg.Maps[0].Epoch != before.Epoch; changed != better {
		w.check.fail(w, "the primary ails (%+v, all nodes: %v), and a change of the primary is %v: %+v", kind, all, changed, w.monitor.core.Prediction(0, w.now))
	}
	if inSync := w.reg.Maps[0].InSync; kind.drops && !better && len(inSync) > 1 {
		w.check.fail(w, "no standby takes over, and the primary still waits for those of %v", inSync)
	}
	w.handBack(kind, better)
	for _, n := range w.nodes {
		n.ails = ailment{}
	}
	w.recover()
}

// handBack has the ailment move along with the map. It must not drive the map back.
func (w *world) handBack(kind ailment, moved bool) {
	if !moved || !kind.slow.IsZero() {
		return
	}
	w.runUntil(w.now.Add(5 * time.Second))
	epoch := w.reg.Maps[0].Epoch
	for _, n := range w.nodes {
		n.ails = ailment{}
		if n.is(w.reg.Maps[0].Primary.UUID) {
			n.ails = kind
		}
	}
	w.runUntil(w.now.Add(10 * time.Second))
	if w.check.broken == "" && w.reg.Maps[0].Epoch != epoch {
		w.check.fail(w, "the ailment moved along, and drives the map back")
	}
}

// isUnable reports whether a primary takes no writes.
func (n *node) isUnable() bool { return n.ails.full || n.ails.failed || !n.ails.slow.IsZero() }

// reaches reports whether a new stream to a node is possible.
func (w *world) reaches(from, to *node) bool {
	return !to.ails.closed && !w.isCut(from.address, to.address) && !w.isCut(to.address, from.address)
}

// open returns the process at an address that answers new connections, or nil. silent means
// that there is one, and it does not answer.
func (w *world) open(address string) (p *process, silent bool) {
	silent = slices.ContainsFunc(w.nodes, func(n *node) bool { return n.address == address && n.ails.closed })
	return w.listening(address), silent
}

func (n *node) is(u protocol.UUID) bool { return n.dir != nil && n.dir.uuid == u }

// removeNode removes a node. When its data is no longer needed, its machine gets an
// empty directory and joins again.
func (w *world) removeNode() {
	n := w.anyNode()
	w.monitor.event(func() {
		e := w.reg.Nodes[n.name]
		if err := w.monitor.core.CheckRemove(n.name, w.now); err != nil {
			w.tell("monitor does not remove %s: %s", n.name, err)
			return
		}
		if _, ok := w.apply(registry.Command{Remove: &registry.Remove{Node: n.name}}); ok {
			w.tell("%s is removed", n.name)
			old := e.UUID
			w.every(100*time.Millisecond, func() bool {
				if !w.setUpAnew(n, old) {
					return true
				}
				e := w.reg.Nodes[n.name] // a copy of the directory may have taken its place
				old = e.UUID
				return e.Removed
			})
		}
	})
}

// setUpAnew gives a removed node an empty directory, once the old one is no longer
// needed. It returns true when it has finished.
func (w *world) setUpAnew(n *node, old protocol.UUID) bool {
	rec := w.reg.Maps[0]
	switch {
	case n.dir == nil:
		return true
	case slices.Contains(w.reg.Removed, n.dir.uuid):
	case n.dir.uuid != old:
		return w.reg.Nodes[n.name].UUID == n.dir.uuid // or it may be an earlier directory that was put back
	case rec.IsMember(old) || rec.IsInSync(old) || rec.Primary.UUID == old:
		return false
	}
	w.tell("%s gets an empty directory", n.name)
	w.stop(n, w.away())
	n.dir.lost, n.dir = true, nil
	return true
}

// replaced checks that spares replace one member at a time, and never the last copy
// that counts.
func (c *checker) replaced(w *world, before, now protocol.MapConfig) {
	c.replacements++
	gone, come := without(before.Members, now.Members), without(now.Members, before.Members)
	if len(gone) > 1 || len(come) > 1 || len(now.Members) > w.reg.Settings.ReplicationFactor+1 {
		c.fail(w, "the members go from %v to %v, and %d copies are wanted", before.Members, now.Members, w.reg.Settings.ReplicationFactor)
	}
	staying := slices.DeleteFunc(slices.Clone(before.InSync), func(u protocol.UUID) bool { return slices.Contains(gone, u) })
	if len(staying) == 0 && (!slices.Contains(gone, before.Primary.UUID) || len(now.Members) == 0) {
		c.fail(w, "%v leave, and no other replica of %v has every record", gone, before.InSync)
	}
}

func without(us, others []protocol.UUID) []protocol.UUID {
	return slices.DeleteFunc(slices.Clone(us), func(u protocol.UUID) bool { return slices.Contains(others, u) })
}

// registryLoss plans the loss of all monitors' disks, in one of four simulated
// clusters. It has its own random numbers, so that all other events of a seed stay the
// same.
type registryLoss struct {
	rng     *rand.Rand
	lives   int    // registries that were lost so far
	cluster string // the nodes' cluster until the adoption; empty: no loss
	rebuilt bool
	old     bool // the monitors had an old copy, not an empty disk
}

// planRegistryLoss decides whether and when the registry is lost.
func (w *world) planRegistryLoss() {
	w.loss.rng = rand.New(rand.NewPCG(w.seed, 2))
	if w.loss.rng.IntN(4) == 0 {
		w.after(1500*time.Millisecond+time.Duration(w.loss.rng.Int64N(int64(simFault))), w.loseRegistry)
		return
	}
	w.planOldRegistry()
}

// unadopted reports whether the registry is new and the nodes still belong to the lost
// one.
func (w *world) unadopted() bool { return w.loss.cluster != "" && !w.loss.rebuilt }

// loseRegistry restarts all monitors with empty disks. It waits until every node is
// registered, because an empty node could join the new cluster.
func (w *world) loseRegistry() {
	if w.calm {
		return
	}
	if !w.taken() {
		w.after(100*time.Millisecond, w.loseRegistry)
		return
	}
	settings, cluster := w.reg.Settings, w.reg.Cluster
	w.tell("every monitor loses its disk")
	w.loss.cluster = cluster
	empty, _ := registry.Registry{}.Apply(registry.Command{Found: &registry.Found{
		Cluster: fmt.Sprintf("%s-%d", cluster, w.loss.lives+1), Settings: settings,
	}})
	w.renewMonitors(empty)
}

// renewMonitors restarts all monitors with another registry, and orders an adoption until
// one is accepted.
func (w *world) renewMonitors(reg registry.Registry) {
	w.loss.lives++
	w.reg = reg
	for i, m := range w.monitors {
		m.dead = true
		w.startMonitor(i)
	}
	w.monitor = w.monitors[0]
	w.every(100*time.Millisecond, func() bool {
		w.rebuild()
		return w.unadopted()
	})
}

func (w *world) taken() bool {
	for _, e := range w.reg.Nodes {
		if e.Removed {
			return false // its machine may get an empty directory, and only the registry distinguishes that from a needed copy
		}
	}
	if w.reg.Maps[0].Epoch == 0 {
		return false
	}
	for _, s := range w.strays {
		if s.dir.cluster != w.reg.Cluster {
			return false // a copy from before the node joined a cluster would join the new one
		}
		if w.reg.Maps[0].IsInSync(s.dir.uuid) {
			return false // only the registry knows which of two copies counts
		}
	}
	for _, n := range w.nodes {
		if n.dir == nil || n.dir.cluster != w.reg.Cluster || n.process == nil || n.process.dead {
			return false
		}
		if n.dir.older && w.reg.Maps[0].IsInSync(n.dir.uuid) {
			return false // only the registry knows that it had more records
		}
	}
	return true
}

// rebuild orders an adoption of a random node, without force. It is refused as long as
// writes may be lost.
func (w *world) rebuild() {
	name := w.nodes[w.loss.rng.IntN(len(w.nodes))].name
	w.monitor.event(func() {
		if !w.monitor.well() || !w.unadopted() {
			return
		}
		c, err := w.monitor.core.Rebuild(failover.RebuildRequest{Node: name, Reason: "disks lost", By: "somebody"}, w.now)
		if err != nil {
			w.tell("%s is not adopted: %s", name, err)
			return
		}
		if _, ok := w.apply(registry.Command{Rebuild: c}); ok {
			w.loss.rebuilt = true
			w.check.adoptions++
			w.tell("%s is adopted", name)
		}
	})
}

// generationEvery is how often the monitors of the simulation stamp the registry.
const generationEvery = 250 * time.Millisecond

// planOldRegistry decides whether the disks of all monitors are restored from an old copy,
// in one of four clusters whose registry is not lost.
func (w *world) planOldRegistry() {
	if w.loss.rng.IntN(4) > 0 {
		return
	}
	w.after(time.Second+time.Duration(w.loss.rng.Int64N(int64(simFault/2))), func() {
		copied := w.reg
		w.after(generationEvery+time.Duration(w.loss.rng.Int64N(int64(simFault/4))), func() { w.restoreRegistry(copied) })
	})
}

// restoreRegistry restarts all monitors with an old copy of the registry, as soon as that
// can be recognized.
func (w *world) restoreRegistry(copied registry.Registry) {
	if w.calm {
		return
	}
	if copied.Cluster != w.reg.Cluster || !w.taken() || !w.recognizable(copied) {
		w.after(100*time.Millisecond, func() { w.restoreRegistry(copied) })
		return
	}
	w.tell("the monitors return with the registry of v%d, stamp %v", copied.Maps[0].Version, copied.Generations.Latest())
	w.loss.cluster, w.loss.old = w.reg.Cluster, true
	w.renewMonitors(copied)
}

// recognizable reports whether every replica that the copy counts as in sync has received
// a newer stamp. Otherwise it may look like a power cut of all machines (DESIGN.md,
// section 6).
func (w *world) recognizable(copied registry.Registry) bool {
	for _, n := range w.machines() {
		if d := n.dir; d != nil && copied.Maps[0].IsInSync(d.uuid) && copied.Generations.Knows(d.generation) {
			return false
		}
	}
	return copied.Maps[0].Epoch > 0
}

// outdated reports whether the registry is an old copy, so that it does not say which
// replicas are in sync.
func (w *world) outdated() bool { return w.loss.old && w.unadopted() }

// mark checks that only an old copy of the registry is marked as one, and that only an adoption ends that.
func (c *checker) mark(w *world, command registry.Command, next registry.Registry) {
	was, is := w.reg.Generations.StaleFlag() != "", next.Generations.StaleFlag() != ""
	if is && !w.outdated() {
		c.fail(w, "the registry is marked as an old copy, and is none")
	}
	if was && is == (command.Rebuild != nil) {
		c.fail(w, "the registry was marked as an old copy, and after %+v that is %v", command, is)
	}
}
