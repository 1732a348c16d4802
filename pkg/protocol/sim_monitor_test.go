package protocol_test

import (
	"math/rand/v2"
	"reflect"
	"strconv"
	"time"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/failover"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/protocol/replication"
)

// monitorProcess is one incarnation of a monitor. The registry is replicated on all monitors' disks and survives
// restarts.
type monitorProcess struct {
	w      *simulation
	number int
	name   string
	core   *failover.Monitor
	known  registry.Registry // applied state, which may lag on a follower
	dead   bool
	frozen time.Time
	disk   monitorDisk
	led    bool // has been the leader since it started
	level  protocol.FeatureLevel
}

// startMonitors starts one or three monitors and elects a leader.
func (s *simulation) startMonitors() {
	s.monitors = make([]*monitorProcess, 1+2*s.rng.IntN(2))
	for i := range s.monitors {
		s.startMonitor(i)
	}
	s.monitor = s.monitors[0]
	s.after(s.upTo(300*time.Millisecond), s.elect)
	s.every(50*time.Millisecond, func() bool {
		s.watchLeaderDisk()
		if !s.monitor.isHealthy() {
			s.after(s.upTo(400*time.Millisecond), s.elect)
		} else if f := s.monitor.frozen; !s.monitor.led && !f.IsZero() && s.now.Sub(f) > 400*time.Millisecond {
			s.elect() // it was frozen during every election
		}
		return true
	})
}

func (s *simulation) startMonitor(number int) {
	s.starts++
	cfg := failover.DefaultConfig()
	cfg.Generation, cfg.GenerationInterval = strconv.Itoa(s.starts), generationInterval
	cfg.LevelDelay, cfg.ForcedFailoverDelay = simLevelDelay, simNameDelay
	m := &monitorProcess{
		w: s, number: number, name: "m" + string(rune('1'+number)), known: s.reg,
		core:  failover.New(cfg, s.reg, s.now),
		level: s.installedLevel(),
	}
	again := s.monitor == s.monitors[number] && s.monitor != nil
	s.monitors[number] = m
	s.tracef("%s starts", m.name)
	if again {
		s.monitor = m // no other election took place
		s.after(s.upTo(300*time.Millisecond), s.elect)
	}
	s.every(10*time.Millisecond, func() bool {
		m.event(func() { m.core.Tick(s.now) })
		return !m.dead
	})
}

// isHealthy reports whether m participates in Raft.
func (m *monitorProcess) isHealthy() bool {
	return !m.dead && !m.w.now.Before(m.frozen) && (!m.disk.isolated || !m.hangs())
}

// elect elects a healthy monitor, preferring the current leader.
func (s *simulation) elect() {
	if s.monitor.isHealthy() {
		s.lead(s.monitor)
		return
	}
	if able := s.electable(); len(able)*2 > len(s.monitors) {
		s.lead(able[s.rng.IntN(len(able))])
	}
}

// lead makes m the leader. A frozen former leader finds out only when it resumes.
func (s *simulation) lead(m *monitorProcess) {
	if old := s.monitor; old != m {
		s.tracef("%s leads the registry", m.name)
		s.monitor = m
		old.event(func() { old.core.SetLeader(s.monitor == old, s.now) }) // it may have been re-elected
	}
	m.led = true
	m.event(func() {
		m.learn()
		m.core.SetLeader(s.monitor == m, s.now)
	})
}

// transferLeadership transfers leadership to a random monitor, if it is healthy.
func (s *simulation) transferLeadership() {
	if m := s.monitors[s.rng.IntN(len(s.monitors))]; m.isHealthy() {
		s.lead(m)
	}
}

func (m *monitorProcess) learn() {
	m.known = m.w.reg
	m.core.SetRegistry(m.known, m.w.now)
}

func (m *monitorProcess) event(do func()) {
	switch {
	case m.dead:
	case m.w.now.Before(m.frozen):
		m.w.after(m.frozen.Sub(m.w.now), func() { m.event(do) })
	default:
		m.noteLevels()
		m.core.Awake(m.w.now)
		do()
		m.runEffects()
		m.w.check.prediction(m.w, m.core.Prediction(0, m.w.now))
	}
}

func (m *monitorProcess) runEffects() {
	for _, e := range m.core.Effects() {
		switch e.Kind {
		case failover.EffectProbe:
			m.probe(e)
		case failover.EffectPropose:
			m.checkDisplaced(e.Command.Register)
			m.propose(m.asItsVersion(e.Command))
		case failover.EffectRaiseLevel:
			m.raiseLevel(e.FeatureLevel)
		case failover.EffectLog:
			m.w.tracef("%s: %s %s %s", m.name, e.Node, e.Text, e.Detail)
		case failover.EffectFailover:
			m.w.check.completed(m.w, e.Report)
		case failover.EffectResponded: // also recorded in the history
		case failover.EffectQuiesce:
			m.quiesce(e)
		case failover.EffectRequestDone:
			m.w.tracef("%s: admin request %d done: %s", m.name, e.Request, e.Text)
		case failover.EffectQueryPeers:
			m.queryPeers(e.Node)
		case failover.EffectTestDisk: // simulated nodes detect disk faults immediately
		case failover.EffectReach:
			m.reach(e)
		case failover.EffectTransferLead:
			m.propose(e.Command)
			for _, other := range m.w.monitors {
				if other.name == e.Peer && other.isHealthy() && m == m.w.monitor {
					m.w.lead(other)
				}
			}
		}
	}
}

// propose submits c to the registry if m is the leader. The command may be applied after leadership has changed.
func (m *monitorProcess) propose(c registry.Command) {
	if m != m.w.monitor || (m.w.faults.lossy && m.w.chance(20)) {
		return
	}
	if m.hangs() {
		m.w.after(100*time.Millisecond, func() { m.event(func() { m.propose(c) }) })
		return
	}
	registry := m.w.loss.count
	m.w.after(m.w.delay(), func() {
		if m.w.loss.count == registry {
			m.w.apply(c)
		}
	})
}

// queryPeers queries the other monitors for their last contact with node.
func (m *monitorProcess) queryPeers(node string) {
	for _, other := range m.w.monitors {
		if other == m {
			continue
		}
		m.w.send(m.name, other.name, func() {
			other.event(func() {
				for _, n := range other.core.Nodes() {
					if n.Entry.Name == node && !n.Heard.IsZero() {
						ago := m.w.now.Sub(n.Heard)
						m.w.send(other.name, m.name, func() {
							m.event(func() { m.core.PeerContact(other.name, node, ago, m.w.now) })
						})
					}
				}
			})
		})
	}
}

// probe requests a node's report, subject to the probe's timeout.
func (m *monitorProcess) probe(e failover.Effect) {
	open := true
	done := func(outcome failover.ProbeOutcome, r protocol.NodeReport) {
		m.event(func() {
			if open {
				open = false
				m.core.ProbeDone(e.Node, e.Probe, outcome, r, m.w.now)
			}
		})
	}
	m.w.after(e.Timeout, func() { done(failover.ProbeSilent, protocol.NodeReport{}) })
	m.w.send(m.name, e.Address, func() {
		p, silent := m.w.open(e.Address)
		if silent {
			return
		}
		if p == nil {
			m.w.send(e.Address, m.name, func() { done(failover.ProbeRefused, protocol.NodeReport{}) })
			return
		}
		p.event(func() {
			r := p.report()
			m.w.send(e.Address, m.name, func() { done(failover.ProbeResponded, r) })
		})
	})
}

// reach runs a reachability check and reports only success.
func (m *monitorProcess) reach(e failover.Effect) {
	m.w.send(m.name, e.Address, func() {
		if p, silent := m.w.open(e.Address); p != nil && !silent {
			p.event(func() {
				m.w.send(e.Address, m.name, func() { m.event(func() { m.core.Reached(e.Node, true, m.w.now) }) })
			})
		}
	})
}

// apply applies c to the registry and pushes configuration changes to the nodes.
func (s *simulation) apply(c registry.Command) (protocol.MapConfig, bool) {
	c.At = s.now
	next, err := s.reg.Apply(c)
	if err != nil {
		s.tracef("registry rejects: %s", err)
		return protocol.MapConfig{}, false
	}
	before, rec := s.reg.Maps[0], next.Maps[0]
	s.check.registry(s, before, rec)
	if c.Promote != nil && c.Promote.Relieves {
		s.check.degradedFailover(s, before)
	}
	if set := c.SetMembers; set != nil && set.Kind == registry.KindReplaced {
		s.check.replaced(s, before, rec)
	}
	s.check.staleFlag(s, c, next)
	s.checkLevel(c)
	s.reg = next
	for _, u := range without(rec.InSync, before.InSync) {
		if p := s.running(u); p != nil {
			p.dir.restored = false
		}
	}
	for _, m := range s.monitors {
		late := 2 * time.Millisecond
		if m != s.monitor {
			late = 60 * time.Millisecond
		}
		s.after(s.upTo(late), func() { m.event(m.learn) })
	}
	if rec.Version == before.Version {
		return rec, true
	}
	s.tracef("registry v%d: epoch %d of %s, in sync %v, leaving %v, down %v, in maintenance %v, members %v", rec.Version, rec.Epoch, rec.Primary, rec.InSync, rec.Leaving, rec.Down, rec.InMaintenance, rec.Members)
	for _, n := range s.machines() {
		s.send(s.monitor.name, n.address, func() {
			if p := n.process; p != nil {
				p.event(func() { p.learn(next, rec) })
			}
		})
	}
	return rec, true
}

func registeredAddresses(reg registry.Registry) map[protocol.UUID]protocol.IncarnationAddress {
	places := map[protocol.UUID]protocol.IncarnationAddress{}
	for _, e := range reg.Nodes {
		places[e.UUID] = protocol.IncarnationAddress{Incarnation: e.Incarnation, Address: e.Address}
	}
	return places
}

func (p *process) report() protocol.NodeReport {
	r := protocol.NodeReport{
		Cluster: p.dir.cluster, Name: p.n.name, UUID: p.me.UUID, Incarnation: p.me.Incarnation, Address: p.n.address,
		Priority: protocol.DefaultPriority, State: p.core.State(), Stopping: p.stopping,
		Maps:  []protocol.MapReport{{Epoch: p.core.Accepted(), Version: p.core.MapConfig().Version, Position: p.core.Last(), Commit: p.core.Committed(), Serving: p.core.Serving(), Unverified: p.core.Unverified()}},
		Knows: p.knows, Generation: p.dir.generation,

		VIP:     p.w.vips[p.n.name],
		Program: protocol.Program{FeatureLevel: p.level}, Level: p.dir.level,
	}
	p.addDegradation(&r)
	return r
}

// heartbeat sends the node's report to every monitor and applies the configurations in the responses.
func (p *process) heartbeat() {
	for _, m := range p.w.monitors {
		p.heartbeatTo(m)
	}
}

func (p *process) heartbeatTo(m *monitorProcess) {
	w, r, conn := p.w, p.report(), p.connTo(m)
	reports := conn.reports.transmit(w, conn, r.Maps)
	w.send(p.n.address, m.name, func() {
		m.event(func() {
			r.Maps = reports()
			if err := m.core.Heard(r, w.now); err != nil {
				w.tracef("%s rejects %s %s: %s", m.name, r.Name, r.Incarnation, err)
				return
			}
			known := m.known
			records := conn.configs.transmit(w, conn, []protocol.MapConfig{known.Maps[0]})
			w.send(m.name, p.n.address, func() { p.event(func() { p.learn(known, records()[0]) }) })
		})
	})
}

// learn applies registry state received from a monitor, unless it belongs to another cluster.
func (p *process) learn(reg registry.Registry, rec protocol.MapConfig) {
	if p.dir.cluster != "" && p.dir.cluster != reg.Cluster && (p.dir.cluster != reg.Former || p.core.Last().Seq > 0) {
		return
	}
	if p.dir.cluster != reg.Cluster {
		p.dir.generation = protocol.Generation{}
	}
	p.dir.generation = reg.Generations.GenerationToStore(p.dir.generation)
	p.dir.level = max(p.dir.level, reg.FeatureLevel)
	p.dir.cluster, p.knows = reg.Cluster, map[string]protocol.UUID{}
	for name, e := range reg.Nodes {
		if e.UUID != p.me.UUID {
			p.knows[name] = e.UUID
		}
	}
	p.core.SetRegistered(registeredAddresses(reg))
	p.takeConfig(rec)
}

// propose submits a primary's in-sync change through a random monitor.
func (p *process) propose(c protocol.ChangeInSync) {
	w := p.w
	w.tracef("%s proposes on v%d: %v: %s", p.n.name, c.Version, c.InSync, c.Reason)
	for _, added := range c.Added {
		w.adding[added.UUID] = c.Version
	}
	c.Generation = p.dir.generation
	via := w.monitors[w.rng.IntN(len(w.monitors))]
	w.send(p.n.address, via.name, func() {
		via.event(func() {
			if via == w.monitor {
				p.reviewAt(via, c)
				return
			}
			leader := w.monitor
			w.send(via.name, leader.name, func() { leader.event(func() { p.reviewAt(leader, c) }) })
		})
	})
}

// reviewAt reviews and applies c at m, if m is the leader.
func (p *process) reviewAt(m *monitorProcess, c protocol.ChangeInSync) {
	w := p.w
	if m != w.monitor {
		return
	}
	if _, err := m.core.ReviewChange(c, w.now); err != nil {
		w.tracef("%s does not propose it: %s", m.name, err)
		return
	}
	if rec, ok := w.apply(registry.Command{ChangeInSync: &c}); ok {
		w.send(m.name, p.n.address, func() { p.event(func() { p.takeConfig(rec) }) })
	}
}

// heartbeatConn is a node's heartbeat connection to one monitor. Its messages are lost, duplicated and reordered, which
// is harsher on the mirrors than a real connection that closes on the first loss.
type heartbeatConn struct {
	monitor *monitorProcess // the remote end
	reports direction[protocol.MapReport, *protocol.MapReport]
	configs direction[protocol.MapConfig, *protocol.MapConfig]
	closed  bool
}

// direction holds the sending and the receiving mirror for one direction of a connection.
type direction[T any, P protocol.Listed[T]] struct{ sender, receiver protocol.Mirror[T, P] }

// connTo returns the node's connection to m, opening one if necessary.
func (p *process) connTo(m *monitorProcess) *heartbeatConn {
	c := p.heartbeatConns[m.number]
	if c == nil || c.closed || c.monitor != m {
		c = &heartbeatConn{monitor: m}
		p.heartbeatConns[m.number] = c
	}
	return c
}

// transmit sends list as a delta. On arrival, the receiver calls the returned function to obtain the full list, which
// must equal the sender's (invariant 11). If the delta does not apply, the connection closes and a new one immediately
// delivers the full list.
func (d *direction[T, P]) transmit(w *simulation, c *heartbeatConn, list []T) func() []T {
	changes := d.sender.Diff(list)
	return func() []T {
		got, ok := d.receiver.Merge(changes)
		if !ok {
			c.closed = true
			fresh := new(direction[T, P])
			got, _ = fresh.receiver.Merge(fresh.sender.Diff(list))
		}
		if !reflect.DeepEqual(got, list) {
			w.check.fail(w, "heartbeat mirror diverged: got %+v, want %+v", got, list)
		}
		return got
	}
}

// quiescing is the state of a quiesce request at the primary's process.
type quiescing struct {
	respond func(at protocol.Position, err string) // responds to the monitor; nil if none is waiting
	since   time.Time
	at      protocol.Position // zero until everything is committed
}

// quiesce sends a quiesce request to the primary. The response may be lost.
func (m *monitorProcess) quiesce(e failover.Effect) {
	m.w.send(m.name, e.Address, func() {
		p, silent := m.w.open(e.Address)
		if p == nil || silent {
			return
		}
		p.event(func() {
			p.quiesce(e, func(at protocol.Position, err string) {
				m.w.send(e.Address, m.name, func() {
					m.event(func() {
						m.core.QuiesceResponded(failover.QuiesceResponse{Request: e.Request, Position: at, Err: err}, m.w.now)
					})
				})
			})
		})
	})
}

func (p *process) quiesce(e failover.Effect, response func(protocol.Position, string)) {
	before := p.core.Primary().Quiesced()
	if err := p.core.Primary().Quiesce(e.Epoch, e.To, p.w.now); err != nil {
		p.w.tracef("%s fails to quiesce: %s", p.n.name, err)
		response(protocol.Position{}, err.Error())
		return
	}
	if !before { // an earlier EffectReopen may still be pending
		p.quiescing = quiescing{since: p.w.now}
	}
	p.quiescing.respond = response
}

// quiesced tells the monitor that the successor has every record.
func (p *process) quiesced(e replication.Effect) {
	if !p.core.Primary().Quiesced() {
		return // reopened in the meantime
	}
	p.w.check.quiesced(p.w, p, e)
	p.quiescing.at = e.Position
	if p.quiescing.respond != nil {
		p.quiescing.respond(e.Position, "")
		p.quiescing.respond = nil
	}
}

func (p *process) reopened(why string) {
	if p.quiescing.respond != nil {
		p.quiescing.respond(protocol.Position{}, why)
	}
	p.quiescing = quiescing{}
	p.next()
}

// quiesced checks that the successor has all of the primary's records.
func (c *checker) quiesced(w *simulation, p *process, e replication.Effect) {
	w.tracef("%s is quiesced at %s for %s", p.n.name, e.Position, e.Peer)
	if d := w.directory(e.Peer); d != nil && (e.Position != p.dir.last() || !hasPosition(d, e.Position, d.durable)) {
		c.fail(w, "%s is quiesced at %s with %s, but %s has %s (%d durable)", p.n.name, e.Position, p.dir.last(), e.Peer, d.last(), d.durable)
	}
}

// quiescedFor checks that a quiesced primary appends nothing and reopens on time.
func (c *checker) quiescedFor(w *simulation, p *process) {
	if !p.core.Primary().Quiesced() {
		return
	}
	if s := p.quiescing; !s.since.IsZero() && w.now.Sub(s.since) > simConfig().QuiesceTimeout {
		c.fail(w, "%s has been quiesced since %s", p.n.name, s.since.Sub(w.start))
	}
	if at := p.quiescing.at; at.Seq > 0 && at != p.dir.last() {
		c.fail(w, "%s was quiesced at %s but appended up to %s", p.n.name, at, p.dir.last())
	}
}

// completed counts a completed failover or switchover.
func (c *checker) completed(w *simulation, f failover.Failover) {
	c.failovers++
	if f.Kind == registry.KindSwitchover {
		c.switchovers++
	}
	w.tracef("monitor: %s complete: %v", f.Kind, f.Timeline())
}

// switchOver requests a switchover to a random node.
func (s *simulation) switchOver() {
	o := failover.AdminRequest{By: "somebody", Reason: "a change"}
	if s.rng.IntN(2) == 0 {
		o.To = s.anyNode().name
	}
	s.monitor.event(func() { s.traceAdminRequest(s.monitor.core.Switchover(o, s.now)) })
}

// failOver requests a manual failover, regardless of the primary's state.
func (s *simulation) failOver() {
	o := failover.AdminRequest{By: "somebody", Reason: "a change"}
	if s.rng.IntN(2) == 0 {
		o.To = s.anyNode().name
	}
	s.monitor.event(func() { s.traceAdminRequest(s.monitor.core.FailOver(o, s.now)) })
}

func (s *simulation) traceAdminRequest(order uint64, err error) {
	if err != nil {
		s.tracef("monitor rejects an admin request: %s", err)
		return
	}
	s.tracef("monitor accepts admin request %d", order)
}

// planRestores occasionally raises the epoch, as a restore does, in one of four runs. It uses a separate RNG so as not
// to perturb the other runs.
func (s *simulation) planRestores() {
	rng := rand.New(rand.NewPCG(s.seed, 9))
	if rng.IntN(4) > 0 {
		return
	}
	s.every(70*time.Millisecond, func() bool {
		if m := s.monitor; !s.faultFree && rng.IntN(10) == 0 {
			least := s.reg.Maps[0].Epoch + protocol.Epoch(rng.IntN(2)*rng.IntN(300)) // less than a rebuild skips
			m.event(func() {
				if c, err := m.core.RaiseEpoch(protocol.DefaultMapName, "somebody", least, s.now); err == nil {
					s.tracef("%s raises the epoch for a restore", m.name)
					s.check.restores++
					m.propose(registry.Command{RaiseEpoch: c})
				}
			})
		}
		return !s.faultFree
	})
}

// pauseAwhile pauses automatic failover for a random duration.
func (s *simulation) pauseAwhile() {
	s.pause(true)
	s.after(s.downtime(), func() { s.pause(false) })
}

func (s *simulation) pause(on bool) {
	if settings := s.reg.Settings; settings.Paused != on {
		settings.Paused = on
		s.tracef("failovers paused: %v", on)
		s.apply(registry.Command{SetSettings: &registry.SetSettings{Settings: settings}})
	}
}

// handOff gracefully restarts a random node. The node exits once it has handed over its role, or after 5s.
func (s *simulation) handOff() {
	p := s.anyNode().process
	if p == nil || p.dead || p.stopping {
		return
	}
	s.tracef("%s starts shutting down", p.n.name)
	p.stopping = true
	p.event(p.heartbeat)
	until := s.now.Add(5 * time.Second)
	s.every(10*time.Millisecond, func() bool {
		p.event(func() {
			switch {
			case p.core.MayExit():
				s.check.handOffs++
			case s.now.Before(until):
				return
			}
			s.tracef("%s has stopped, handover complete: %v", p.n.name, p.core.MayExit())
			s.stop(p.n, s.downtime())
		})
		return !p.dead
	})
}
