package simulation

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"time"

	"understudy.example/appnode/replication"
	"understudy.example/monitor/failover"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
)

// faultMix selects the kinds and the frequency of faults. Each seed enables a different subset (swarm testing), because
// some violations need a long run without the other kinds.
type faultMix struct {
	slowNet, lossy, duplicates, slowDisk, standbyFaults bool

	kinds    []func(*simulation)
	interval time.Duration
}

func (s *simulation) drawFaults() faultMix {
	coinFlip := func() bool { return s.rng.IntN(2) == 0 }
	f := faultMix{
		slowNet: coinFlip(), lossy: coinFlip(), duplicates: coinFlip(), slowDisk: coinFlip(), standbyFaults: coinFlip(),
		interval: 100*time.Millisecond + s.randDuration(900*time.Millisecond),
	}
	for _, kind := range []func(*simulation){
		(*simulation).crash, (*simulation).loseDisk, (*simulation).freeze, (*simulation).partitionLink, (*simulation).isolate,
		(*simulation).breakStream, (*simulation).killMonitor, (*simulation).freezeMonitor,
		(*simulation).transferLeadership, (*simulation).runAdminCommand, (*simulation).powerLoss,
		(*simulation).switchOver, (*simulation).failOver, (*simulation).pauseTemporarily, (*simulation).restartGracefully, (*simulation).removeNode,
		(*simulation).cloneDirectory, (*simulation).moveNode, (*simulation).restoreBackup, (*simulation).stallMonitorDisks,
	} {
		if coinFlip() {
			f.kinds = append(f.kinds, kind)
		}
	}
	return f
}

// injectFaults injects faults at random intervals until the cluster is healed.
func (s *simulation) injectFaults() {
	s.after(s.randDuration(2*s.faults.interval), func() {
		if s.faultFree || len(s.faults.kinds) == 0 {
			return
		}
		if s.needsRebuild() && s.loss.rng.IntN(4) > 0 {
			s.injectFaults() // let the nodes learn about each other first
			return
		}
		kind := s.faults.kinds[s.rng.IntN(len(s.faults.kinds))]
		s.faultCount++
		if !slices.Contains(s.skip, s.faultCount) {
			kind(s)
		}
		s.injectFaults()
	})
}

func (s *simulation) anyNode() *node { return s.nodes[s.rng.IntN(len(s.nodes))] }

// stop kills n's process, if it is running, and restarts it after downtime.
func (s *simulation) stop(n *node, downtime time.Duration) {
	if s.killProcess(n) {
		s.after(downtime, func() { s.startProcess(n) })
	}
}

func (s *simulation) killProcess(n *node) bool {
	p := n.process
	if p == nil || p.dead {
		return false
	}
	p.crash()
	if s.rng.IntN(2) == 0 { // the monitors notice the closed connection
		for _, m := range s.monitors {
			s.send(n.address, m.name, func() {
				m.event(func() { m.core.HandleConnClosed(n.name, p.self.Incarnation, s.now) })
			})
		}
	}
	return true
}

func (s *simulation) downtime() time.Duration {
	if s.rng.IntN(2) == 0 {
		return s.randDuration(100 * time.Millisecond)
	}
	return s.randDuration(3 * time.Second)
}

func (s *simulation) crash() { s.stop(s.anyNode(), s.downtime()) }

func (s *simulation) powerLoss() {
	for _, n := range s.nodes {
		s.stop(n, s.downtime())
	}
}

// loseDisk deletes a random node's directory, unless no other in-sync replica would remain.
func (s *simulation) loseDisk() {
	n := s.anyNode()
	if n.dir == nil || n.process == nil || n.process.dead {
		return
	}
	if s.hasOtherReplica(n.dir.uuid) {
		s.stop(n, s.downtime())
		s.tracef("%s loses %s", n.name, n.dir.uuid)
		n.dir.lost = true
		n.dir = nil
	}
}

func (s *simulation) freeze() {
	if p := s.anyNode().process; p != nil {
		s.tracef("%s is frozen", p.n.name)
		p.frozenUntil = s.now.Add(s.downtime())
	}
}

func (s *simulation) partition(a, b string, d time.Duration) {
	s.tracef("%s to %s is partitioned for %s", a, b, d)
	s.partitions[[2]string{a, b}] = s.now.Add(d)
}

func (s *simulation) partitionLink() {
	var endpoints []string
	for _, m := range s.monitors {
		endpoints = append(endpoints, m.name)
	}
	for _, n := range s.nodes {
		endpoints = append(endpoints, n.address)
	}
	a, b := endpoints[s.rng.IntN(len(endpoints))], endpoints[s.rng.IntN(len(endpoints))]
	d := s.downtime()
	s.partition(a, b, d)
	if s.rng.IntN(3) > 0 {
		s.partition(b, a, d)
	}
}

func (s *simulation) isolate() { s.isolateNode(s.anyNode(), s.downtime()) }

// isolateNode partitions n from every other process for d.
func (s *simulation) isolateNode(n *node, d time.Duration) {
	for _, m := range s.monitors {
		s.partition(n.address, m.name, d)
		s.partition(m.name, n.address, d)
	}
	for _, o := range s.nodes {
		s.partition(n.address, o.address, d)
		s.partition(o.address, n.address, d)
	}
}

func (s *simulation) breakStream() {
	if p := s.anyNode().process; p != nil && !p.dead && p.upstream != nil {
		s.tracef("the stream of %s breaks", p.n.name)
		p.upstream.disconnect()
	}
}

func (s *simulation) killMonitor() {
	m := s.monitors[s.rng.IntN(len(s.monitors))]
	if m.dead {
		return
	}
	s.tracef("%s dies", m.name)
	m.dead = true
	s.after(s.downtime(), func() {
		if s.monitors[m.number] == m {
			s.startMonitor(m.number)
		}
	})
}

func (s *simulation) freezeMonitor() {
	m := s.monitors[s.rng.IntN(len(s.monitors))]
	s.tracef("%s is frozen", m.name)
	m.frozenUntil = s.now.Add(s.downtime())
}

// runAdminCommand applies a random operator command: a maintenance toggle or a membership change.
func (s *simulation) runAdminCommand() {
	if s.rng.IntN(2) == 0 {
		s.apply(registry.Command{SetMaintenance: &registry.SetMaintenance{Node: s.anyNode().name, On: s.rng.IntN(2) == 0}})
		return
	}
	cfg := s.reg.Maps[0]
	var members []protocol.UUID
	for _, i := range s.rng.Perm(len(s.nodes))[:s.reg.Settings.ReplicationFactor] {
		if n, ok := s.reg.Nodes[s.nodes[i].name]; ok {
			members = append(members, n.UUID)
		}
	}
	if cfg.Epoch > 0 && len(members) > 0 {
		s.apply(registry.Command{SetMembers: &registry.SetMembers{Version: cfg.Version, Members: members}})
	}
}

// heal clears all faults and stops injecting new ones.
func (s *simulation) heal() {
	s.tracef("all faults healed")
	s.faultFree = true
	s.partitions = map[[2]string]time.Time{}
	for i, m := range s.monitors {
		m.frozenUntil, m.disk = s.now, monitorDisk{}
		if m.dead {
			s.startMonitor(i)
		}
	}
	s.pause(false)
	s.after(time.Second, func() {
		for len(s.clones) > 0 {
			s.retire(s.clones[0])
		}
	})
	for _, n := range s.nodes {
		n.degradation = degradation{}
		if n.process != nil {
			n.process.frozenUntil = s.now
		}
		if _, ok := s.reg.Nodes[n.name]; ok {
			s.apply(registry.Command{SetMaintenance: &registry.SetMaintenance{Node: n.name}})
		}
	}
}

// The faults below clone, move and restore data directories, as operators and infrastructure do.

func newNode(name string) *node { return &node{name: name, address: name + ":1"} }

// copyDirectory returns a clone of d that includes a random prefix of the unsynced records.
func (s *simulation) copyDirectory(d *directory) *directory {
	c := *d
	c.records = slices.Clone(d.records[:d.durable+s.rng.IntN(len(d.records)-d.durable+1)])
	c.durable = len(c.records)
	return &c
}

// newAddress returns an unused address.
func (s *simulation) newAddress(n *node) string {
	s.addresses++
	return fmt.Sprintf("%s:%d", n.name, 1+s.addresses)
}

// cloneDirectory starts a second process on a clone of a random node's directory.
func (s *simulation) cloneDirectory() {
	if n := s.anyNode(); n.dir != nil && !s.needsRebuild() {
		s.startClone(&node{name: n.name, address: s.newAddress(n), dir: s.copyDirectory(n.dir)})
	}
}

// startClone starts clone after a random delay. An operator later retires either clone or the original.
func (s *simulation) startClone(clone *node) {
	s.tracef("%s is cloned to %s", clone.dir.uuid, clone.address)
	s.clones = append(s.clones, clone)
	s.after(s.downtime(), func() {
		if slices.Contains(s.clones, clone) {
			s.startProcess(clone)
		}
	})
	s.after(2*time.Second+s.randDuration(4*time.Second), func() { s.retire(clone) })
}

// retire stops and wipes whichever of clone and its original the cluster does not need.
func (s *simulation) retire(clone *node) {
	i := slices.Index(s.clones, clone)
	if i < 0 {
		return
	}
	s.clones = slices.Delete(s.clones, i, i+1)
	n := s.nodes[slices.IndexFunc(s.nodes, func(n *node) bool { return n.name == clone.name })]
	if s.shouldKeepClone(clone, n) {
		*n, *clone = *clone, *n
		n.directories = max(n.directories, clone.directories)
		for _, m := range []*node{n, clone} {
			if m.process != nil {
				m.process.n = m
			}
		}
	}
	s.tracef("%s at %s is retired", clone.name, clone.address)
	if clone.process != nil && !clone.process.dead {
		clone.process.crash()
	}
	if clone.dir != nil {
		clone.dir.lost = true
	}
	s.startProcess(n)
}

// shouldKeepClone reports whether the cluster needs clone rather than n. The in-sync directory wins, or else the
// registered one. If n has lost the directory, clone is needed only as the last in-sync replica.
func (s *simulation) shouldKeepClone(clone, n *node) bool {
	inSyncAddress, inSync := s.reg.Maps[0].Addresses[clone.dir.uuid]
	switch {
	case n.dir == nil || n.dir.uuid != clone.dir.uuid:
		return inSync && inSyncAddress == clone.address && !s.hasOtherReplica(clone.dir.uuid)
	case inSync:
		return inSyncAddress == clone.address
	}
	return s.reg.Nodes[n.name].Address == clone.address
}

// moveNode restarts a node at a new address. Half of the time, the old machine later restarts with its clone of the
// directory.
func (s *simulation) moveNode() {
	n := s.anyNode()
	if n.dir == nil || n.process == nil || n.process.dead {
		return
	}
	s.stop(n, s.downtime())
	old := n.address
	n.address = s.newAddress(n)
	s.tracef("%s moves from %s to %s", n.name, old, n.address)
	if s.rng.IntN(2) == 0 && !s.needsRebuild() {
		s.startClone(&node{name: n.name, address: old, dir: s.copyDirectory(n.dir)})
	}
}

// restoreBackup restarts a node from an earlier backup of its directory.
func (s *simulation) restoreBackup() {
	n := s.anyNode()
	if n.dir == nil {
		return
	}
	uuid, backup := n.dir.uuid, s.copyDirectory(n.dir)
	s.after(s.randDuration(3*time.Second), func() {
		if !s.faultFree && n.dir != nil && n.dir.uuid == uuid && n.process != nil && !n.process.dead {
			s.stopUntil(n, func() bool { return s.tryRestore(n, backup) })
		}
	})
}

// stopUntil kills n's process and restarts it once ready returns true, or after 3s.
func (s *simulation) stopUntil(n *node, ready func() bool) {
	s.killProcess(n)
	until := s.now.Add(3 * time.Second)
	s.every(50*time.Millisecond, func() bool {
		if !n.process.dead {
			return false // already restarted by an operator
		}
		if !ready() && s.now.Before(until) {
			return true
		}
		s.startProcess(n)
		return false
	})
}

// hasOtherReplica reports whether an in-sync replica other than u still has its directory.
func (s *simulation) hasOtherReplica(u protocol.UUID) bool {
	return slices.ContainsFunc(s.reg.Maps[0].InSync, func(other protocol.UUID) bool {
		return other != u && s.directory(other) != nil
	})
}

// tryRestore replaces n's directory with backup, unless that could lose writes by design (see "Replica identity" in
// PROTOCOL.md). A replica outside the in-sync set can always be restored. Otherwise the monitors must know of every
// acknowledged write, another replica must exist, and no old primary that is partitioned or still counts the dead process
// may accept the node.
func (s *simulation) tryRestore(n *node, backup *directory) bool {
	cfg := s.reg.Maps[0]
	if n.dir == nil || n.dir.uuid != backup.uuid {
		return true // the directory was replaced in the meantime
	}
	if s.needsRebuild() {
		return false // the commit positions were lost with the registry
	}
	promotable := cfg.IsInSync(backup.uuid) || s.pendingAdds[backup.uuid] == cfg.Version
	for _, m := range s.machines() {
		if p := m.process; p != nil && !p.dead && p.primary != nil {
			// A primary that has just resumed has not yet read the dead process's messages.
			if frozen := s.now.Before(p.frozenUntil.Add(5 * time.Millisecond)); frozen || p.self != cfg.Primary || s.canAckOnBehalf(p, backup.uuid) {
				return false
			}
			promotable = promotable || slices.Contains(p.core.Primary().MaximalSet(), backup.uuid) // or is being added
		}
	}
	if promotable && (s.reg.Committed[0].Compare(s.check.maxAcked) < 0 || !s.hasOtherReplica(backup.uuid)) {
		return false
	}
	s.tracef("%s returns with a backup of %s that ends at %s", n.name, backup.uuid, backup.last())
	backup.restored = true
	n.dir.lost, n.dir = true, backup
	return true
}

// canAckOnBehalf reports whether primary could acknowledge writes based on what u's dead process had synced, because
// it has not noticed the disconnect or is waiting only for another replica.
func (s *simulation) canAckOnBehalf(primary *process, u protocol.UUID) bool {
	return slices.ContainsFunc(primary.core.Primary().Peers(s.now), func(p replication.PeerStatus) bool {
		return p.UUID == u && (p.Connected || (p.InMaximalSet && p.Durable > s.check.maxAcked.Seq))
	})
}

// restartSuperseded restarts nodes whose incarnation was superseded by a clone that has since stopped, as the rejection
// message instructs operators to.
func (s *simulation) restartSuperseded() {
	for _, n := range s.nodes {
		hasClone := slices.ContainsFunc(s.clones, func(c *node) bool { return c.name == n.name })
		if p := n.process; !hasClone && p != nil && !p.dead && slices.Contains(s.reg.Nodes[n.name].Replaced, p.self) {
			s.stop(n, s.downtime())
		}
	}
}

// confirmMoves has an operator admit each node that has no clone, if it is an in-sync replica that moved or the monitors
// still take it for a clone after the faults have ended.
func (s *simulation) confirmMoves() {
	cfg := s.reg.Maps[0]
	for _, n := range s.nodes {
		if n.dir == nil || slices.ContainsFunc(s.clones, func(c *node) bool { return c.dir.uuid == n.dir.uuid }) {
			continue
		}
		moved := cfg.IsInSync(n.dir.uuid) && cfg.Addresses[n.dir.uuid] != n.address
		if !moved && (!s.faultFree || !s.isRejectedAsClone(n)) {
			continue
		}
		s.monitor.event(func() {
			c, err := s.monitor.core.ConfirmMove(n.name, "operator", s.now)
			if err != nil {
				s.tracef("move of %s rejected: %s", n.name, err)
				if s.faultFree && problem.CodeOf(err) == problem.WouldLoseData && s.reg.Nodes[n.name].Address != cfg.Addresses[n.dir.uuid] {
					s.after(0, s.forgetClones)
				}
				return
			}
			s.apply(registry.Command{Move: c})
		})
	}
}

func (s *simulation) isRejectedAsClone(n *node) bool {
	return slices.ContainsFunc(s.monitor.core.Evidence(s.now), func(e failover.NodeEvidence) bool {
		return e.Address == n.address && e.Rejection.Code == protocol.ReasonClone
	})
}

// forgetClones restarts every monitor, as the troubleshooting guide instructs if only a supposed clone is left.
func (s *simulation) forgetClones() {
	for i, m := range s.monitors {
		m.dead = true
		s.startMonitor(i)
	}
}

// degradation describes faults that keep a node from serving although it sends heartbeats.
type degradation struct {
	unreachable  bool      // ignores new connections but keeps existing ones
	dropsInbound bool      // unreachable, and also drops inbound connections
	full         bool      // disk is full
	failed       bool      // disk probe fails
	stalledSince time.Time // when the disk stalled, or zero
}

// drawDegradation returns a random degradation. Disks fill up for even seeds and fail for odd ones.
func (s *simulation) drawDegradation(rng *rand.Rand) degradation {
	return []degradation{
		{unreachable: true},
		{full: s.seed%2 == 0, failed: s.seed%2 == 1},
		{stalledSince: s.now},
		{unreachable: true, dropsInbound: true},
	}[rng.IntN(4)]
}

// planDegradations degrades random nodes in one of three runs. It uses a separate RNG so as not to perturb a seed's
// other events.
func (s *simulation) planDegradations() {
	s.degradeRNG = rand.New(rand.NewPCG(s.seed, 3))
	s.runReachabilityChecks()
	if s.degradeRNG.IntN(3) > 0 {
		return
	}
	var degradeNext func()
	degradeNext = func() {
		if s.faultFree {
			return
		}
		n := s.nodes[s.degradeRNG.IntN(len(s.nodes))]
		n.degradation = s.drawDegradation(s.degradeRNG)
		s.tracef("%s is degraded: %+v", n.name, n.degradation)
		s.after(time.Duration(s.degradeRNG.Int64N(int64(8*time.Second))), func() {
			if !s.faultFree {
				n.degradation = degradation{}
			}
		})
		s.after(time.Duration(s.degradeRNG.Int64N(int64(4*time.Second))), degradeNext)
	}
	s.after(2*time.Second, degradeNext)
}

// runReachabilityChecks has the leader and every node check each node's reachability once per second.
func (s *simulation) runReachabilityChecks() {
	for _, n := range s.nodes {
		if m := s.monitor; m != nil && m.isHealthy() {
			m.event(func() { m.core.HandleReachabilityResult(n.name, s.acceptsConnection(m.name, n), s.now) })
		}
		for _, o := range s.nodes {
			if p := o.process; p != nil && !p.dead && n != o && !s.now.Before(p.frozenUntil) {
				if p.reachabilityFailures == nil {
					p.reachabilityFailures = map[string]int{}
				}
				p.reachabilityFailures[n.name]++
				if s.acceptsConnection(o.address, n) {
					p.reachabilityFailures[n.name] = 0
				}
			}
		}
	}
	s.after(failover.ReachabilityInterval, s.runReachabilityChecks)
}

// acceptsConnection reports whether n responds on a new connection from the given address.
func (s *simulation) acceptsConnection(from string, n *node) bool {
	p := n.process
	return p != nil && !p.dead && !s.now.Before(p.frozenUntil) && !n.degradation.unreachable && !s.isPartitioned(from, n.address) &&
		!s.isPartitioned(n.address, from)
}

// addDegradation adds the node's disk faults and its unreachable peers to r.
func (p *process) addDegradation(r *protocol.NodeReport) {
	r.Disk.Full = p.n.degradation.full
	if p.n.degradation.failed {
		r.Disk.Failure = "read-only file system"
	}
	if since := p.n.degradation.stalledSince; !since.IsZero() {
		r.Disk.OldestUnsyncedMS = p.sim.now.Sub(since).Milliseconds()
	}
	for _, n := range p.sim.nodes {
		if p.reachabilityFailures[n.name] >= protocol.UnreachableAfter {
			r.UnreachablePeers = append(r.UnreachablePeers, n.name)
		}
	}
}

// checkDegradedFailover checks that replacing degraded primaries does not cause flapping.
func (c *checker) checkDegradedFailover(sim *simulation, before protocol.MapConfig) {
	p := sim.runningProcess(before.Primary.UUID)
	if !before.DegradedFailoverAt.IsZero() && p != nil && p.core.Serving() {
		c.fail(sim, "degraded primary %s is replaced only %s after the previous one", p.n.name, sim.now.Sub(before.DegradedFailoverAt))
	}
	c.degradedFailovers++
}

// degradePrimary degrades the primary of a healthy cluster, or all of its nodes, in one of three runs. A healthier
// standby must take over exactly once.
func (s *simulation) degradePrimary() {
	if s.degradeRNG.IntN(3) > 0 {
		return
	}
	s.runUntil(s.now.Add(3 * time.Second))
	s.forceRebuild()
	if s.check.violation != "" || s.healthProblem() != "" {
		return
	}
	before, all, kind := s.reg.Maps[0], s.degradeRNG.IntN(3) == 0, s.drawDegradation(s.degradeRNG)
	for _, n := range s.nodes {
		if all || n.hasDirectory(before.Primary.UUID) {
			n.degradation = kind
		}
	}
	s.tracef("primary is degraded: %+v, all nodes: %v", kind, all)
	wantFailover := !all && s.monitor.core.Prediction(0, s.now).Candidate != "" && (before.DegradedFailoverAt.IsZero() || !kind.stalledSince.IsZero())
	end := s.now.Add(10 * time.Second)
	if wantFailover {
		end = s.now.Add(time.Minute) // an earlier fault may still count against the standby's disk
	}
	for s.now.Before(end) && s.check.violation == "" && (!wantFailover || s.reg.Maps[0].Epoch == before.Epoch) {
		s.runUntil(s.now.Add(200 * time.Millisecond))
	}
	if changed := s.reg.Maps[0].Epoch != before.Epoch; changed != wantFailover {
		s.check.fail(s, "primary is degraded (%+v, all nodes: %v), unexpected failover=%v: %+v", kind, all, changed, s.monitor.core.Prediction(0, s.now))
	}
	if inSync := s.reg.Maps[0].InSync; kind.dropsInbound && !wantFailover && len(inSync) > 1 {
		s.check.fail(s, "no standby takes over, and the primary still waits for %v", inSync)
	}
	s.checkNoFlapping(kind, wantFailover)
	for _, n := range s.nodes {
		n.degradation = degradation{}
	}
	s.recover()
}

// checkNoFlapping moves the fault to the new primary, and checks that the map does not fail back.
func (s *simulation) checkNoFlapping(kind degradation, moved bool) {
	if !moved || !kind.stalledSince.IsZero() {
		return
	}
	s.runUntil(s.now.Add(5 * time.Second))
	epoch := s.reg.Maps[0].Epoch
	for _, n := range s.nodes {
		n.degradation = degradation{}
		if n.hasDirectory(s.reg.Maps[0].Primary.UUID) {
			n.degradation = kind
		}
	}
	s.runUntil(s.now.Add(10 * time.Second))
	if s.check.violation == "" && s.reg.Maps[0].Epoch != epoch {
		s.check.fail(s, "the map failed back after the fault moved")
	}
}

// rejectsWrites reports whether n's disk keeps it from accepting writes.
func (n *node) rejectsWrites() bool {
	return n.degradation.full || n.degradation.failed || !n.degradation.stalledSince.IsZero()
}

// canConnect reports whether from can open a new stream to to.
func (s *simulation) canConnect(from, to *node) bool {
	return !to.degradation.unreachable && !s.isPartitioned(from.address, to.address) && !s.isPartitioned(to.address, from.address)
}

// connect returns the process listening at address, or nil. dropped reports that the node there ignores new connections.
func (s *simulation) connect(address string) (p *process, dropped bool) {
	dropped = slices.ContainsFunc(s.nodes, func(n *node) bool { return n.address == address && n.degradation.unreachable })
	return s.processAt(address), dropped
}

func (n *node) hasDirectory(u protocol.UUID) bool { return n.dir != nil && n.dir.uuid == u }

// removeNode removes a random node. Once its data is no longer needed, it rejoins with an empty directory.
func (s *simulation) removeNode() {
	n := s.anyNode()
	s.monitor.event(func() {
		e := s.reg.Nodes[n.name]
		if err := s.monitor.core.CheckRemove(n.name, s.now); err != nil {
			s.tracef("monitor does not remove %s: %s", n.name, err)
			return
		}
		if _, ok := s.apply(registry.Command{Remove: &registry.Remove{Node: n.name}}); ok {
			s.tracef("%s is removed", n.name)
			old := e.UUID
			s.every(100*time.Millisecond, func() bool {
				if !s.reprovision(n, old) {
					return true
				}
				e := s.reg.Nodes[n.name] // a clone may have taken its place
				old = e.UUID
				return e.Removed
			})
		}
	})
}

// reprovision wipes a removed node's directory once it is no longer needed, and reports whether it is done.
func (s *simulation) reprovision(n *node, old protocol.UUID) bool {
	cfg := s.reg.Maps[0]
	switch {
	case n.dir == nil:
		return true
	case slices.Contains(s.reg.Removed, n.dir.uuid):
	case n.dir.uuid != old:
		return s.reg.Nodes[n.name].UUID == n.dir.uuid // otherwise an earlier directory may have been restored
	case cfg.IsMember(old) || cfg.IsInSync(old) || cfg.Primary.UUID == old:
		return false
	}
	s.tracef("%s gets an empty directory", n.name)
	s.stop(n, s.downtime())
	n.dir.lost, n.dir = true, nil
	return true
}

// checkReplacement checks that spares replace one member at a time, and never the last in-sync replica.
func (c *checker) checkReplacement(sim *simulation, before, now protocol.MapConfig) {
	c.replacements++
	removed, added := without(before.Members, now.Members), without(now.Members, before.Members)
	if len(removed) > 1 || len(added) > 1 || len(now.Members) > sim.reg.Settings.ReplicationFactor+1 {
		c.fail(sim, "the members go from %v to %v, with replication factor %d", before.Members, now.Members, sim.reg.Settings.ReplicationFactor)
	}
	remaining := slices.DeleteFunc(slices.Clone(before.InSync), func(u protocol.UUID) bool { return slices.Contains(removed, u) })
	if len(remaining) == 0 && (!slices.Contains(removed, before.Primary.UUID) || len(now.Members) == 0) {
		c.fail(sim, "%v leave, and no other replica of %v has every record", removed, before.InSync)
	}
}

func without(uuids, others []protocol.UUID) []protocol.UUID {
	return slices.DeleteFunc(slices.Clone(uuids), func(u protocol.UUID) bool { return slices.Contains(others, u) })
}

// registryLoss is the state of a fault that wipes all monitors' disks in one of four runs. It uses a separate RNG so as
// not to perturb a seed's other events.
type registryLoss struct {
	rng     *rand.Rand
	count   int    // registries lost so far
	cluster string // the nodes' cluster ID; empty if nothing was lost
	rebuilt bool
	force   bool // the operator has given up on an unforced rebuild
	stale   bool // the disks were restored from a backup, not wiped
}

// planRegistryLoss decides whether and when the registry is lost.
func (s *simulation) planRegistryLoss() {
	s.loss.rng = rand.New(rand.NewPCG(s.seed, 2))
	if s.loss.rng.IntN(4) == 0 {
		s.after(1500*time.Millisecond+time.Duration(s.loss.rng.Int64N(int64(simFaultDuration))), s.loseRegistry)
		return
	}
	s.planStaleRegistry()
}

// needsRebuild reports whether the registry was lost and has not been rebuilt yet.
func (s *simulation) needsRebuild() bool { return s.loss.cluster != "" && !s.loss.rebuilt }

// loseRegistry restarts all monitors with empty disks. It first waits for every node to register, because an empty node
// could join the new cluster.
func (s *simulation) loseRegistry() {
	if s.faultFree {
		return
	}
	if !s.canLoseRegistry() {
		s.after(100*time.Millisecond, s.loseRegistry)
		return
	}
	settings, cluster := s.reg.Settings, s.reg.Cluster
	s.tracef("every monitor loses its disk")
	s.loss.cluster = cluster
	empty, _ := registry.Registry{}.Apply(registry.Command{Init: &registry.Init{
		Cluster: fmt.Sprintf("%s-%d", cluster, s.loss.count+1), Settings: settings,
	}})
	s.restartMonitors(empty)
}

// restartMonitors restarts all monitors with reg, and requests a rebuild until one is accepted.
func (s *simulation) restartMonitors(reg registry.Registry) {
	s.loss.count++
	s.reg = reg
	for i, m := range s.monitors {
		m.dead = true
		s.startMonitor(i)
	}
	s.monitor = s.monitors[0]
	s.every(100*time.Millisecond, func() bool {
		s.rebuild()
		return s.needsRebuild()
	})
}

func (s *simulation) canLoseRegistry() bool {
	for _, e := range s.reg.Nodes {
		if e.Removed {
			return false // it may be wiped, which only the registry can tell from data loss
		}
	}
	if s.reg.Maps[0].Epoch == 0 {
		return false
	}
	for _, clone := range s.clones {
		if clone.dir.cluster != s.reg.Cluster {
			return false // a clone that predates the node's join would join the new cluster
		}
		if s.reg.Maps[0].IsInSync(clone.dir.uuid) {
			return false // only the registry knows which clone is in sync
		}
	}
	for _, n := range s.nodes {
		if n.dir == nil || n.dir.cluster != s.reg.Cluster || n.process == nil || n.process.dead {
			return false
		}
		if n.dir.restored && s.reg.Maps[0].IsInSync(n.dir.uuid) {
			return false // only the registry knows that it has lost records
		}
	}
	return true
}

// forceRebuild has an operator force the rebuild of a stale registry whose replicas are all healthy. No write may be lost.
func (s *simulation) forceRebuild() {
	if s.check.violation != "" || !s.isRegistryStale() || s.healthProblem() != "" {
		return
	}
	s.loss.force = true
	s.runUntil(s.now.Add(3 * time.Second))
	if s.needsRebuild() {
		s.check.fail(s, "the forced rebuild was not accepted")
	}
	s.recover()
}

// rebuild requests a rebuild from a random node. Unless it is forced, the monitor rejects it while writes could be lost.
func (s *simulation) rebuild() {
	name := s.nodes[s.loss.rng.IntN(len(s.nodes))].name
	s.monitor.event(func() {
		if !s.monitor.isHealthy() || !s.needsRebuild() {
			return
		}
		req := failover.RebuildRequest{Node: name, Reason: "disks lost", By: "operator"}
		if s.loss.force {
			req.Node, req.Force = "", true // the monitor chooses the best replica
		}
		c, err := s.monitor.core.Rebuild(req, s.now)
		if err != nil {
			s.tracef("rebuild from %s rejected: %s", name, err)
			return
		}
		if _, ok := s.apply(registry.Command{Rebuild: c}); ok {
			s.loss.rebuilt = true
			s.check.rebuilds++
			s.tracef("registry rebuilt from %s", name)
		}
	})
}

// generationInterval is how often simulated monitors advance the registry generation.
const generationInterval = 250 * time.Millisecond

// planStaleRegistry restores all monitors from a stale backup in one of four runs that do not lose the registry.
func (s *simulation) planStaleRegistry() {
	if s.loss.rng.IntN(4) > 0 {
		return
	}
	s.after(time.Second+time.Duration(s.loss.rng.Int64N(int64(simFaultDuration/2))), func() {
		snapshot := s.reg
		s.after(generationInterval+time.Duration(s.loss.rng.Int64N(int64(simFaultDuration/4))), func() { s.restoreRegistry(snapshot) })
	})
}

// restoreRegistry restarts all monitors with snapshot, as soon as its staleness is detectable.
func (s *simulation) restoreRegistry(snapshot registry.Registry) {
	if s.faultFree {
		return
	}
	if snapshot.Cluster != s.reg.Cluster || !s.canLoseRegistry() || !s.isDetectablyStale(snapshot) {
		s.after(100*time.Millisecond, func() { s.restoreRegistry(snapshot) })
		return
	}
	s.tracef("the monitors return with the registry of v%d, generation %v", snapshot.Maps[0].Version, snapshot.Generations.Latest())
	s.loss.cluster, s.loss.stale = s.reg.Cluster, true
	s.restartMonitors(snapshot)
}

// isDetectablyStale reports whether every replica that snapshot lists as in sync has stored a newer generation.
// Otherwise the restore may be indistinguishable from a cluster-wide power loss (see "Changing the primary" in
// PROTOCOL.md).
func (s *simulation) isDetectablyStale(snapshot registry.Registry) bool {
	for _, n := range s.machines() {
		if d := n.dir; d != nil && snapshot.Maps[0].IsInSync(d.uuid) && snapshot.Generations.Contains(d.generation) {
			return false
		}
	}
	return snapshot.Maps[0].Epoch > 0
}

// isRegistryStale reports whether the registry is a stale backup, whose in-sync set cannot be trusted.
func (s *simulation) isRegistryStale() bool { return s.loss.stale && s.needsRebuild() }

// checkStaleFlag checks that only a stale registry is flagged, and that only a rebuild clears the flag.
func (c *checker) checkStaleFlag(sim *simulation, command registry.Command, next registry.Registry) {
	wasStale, isStale := sim.reg.Generations.IsStale(), next.Generations.IsStale()
	if isStale && !sim.isRegistryStale() {
		c.fail(sim, "a current registry is flagged as stale")
	}
	if wasStale && isStale == (command.Rebuild != nil) {
		c.fail(sim, "the registry was flagged as stale, and after %+v the flag is %v", command, isStale)
	}
}
