package protocol_test

import (
	"math/rand/v2"
	"time"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/failover"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/protocol/replication"
)

// sealing is the state of a seal at the primary's process.
type sealing struct {
	answer func(at protocol.Position, err string) // answers the monitor; nil: it does not wait
	since  time.Time
	at     protocol.Position // zero until everything is committed
}

// seal sends the monitor's request to the primary. The answer may be lost.
func (m *monitorProcess) seal(e failover.Effect) {
	m.w.send(m.name, e.Address, func() {
		p, silent := m.w.open(e.Address)
		if p == nil || silent {
			return
		}
		p.event(func() {
			p.seal(e, func(at protocol.Position, err string) {
				m.w.send(e.Address, m.name, func() {
					m.event(func() {
						m.core.SealAnswered(failover.SealAnswer{Order: e.Order, Position: at, Err: err}, m.w.now)
					})
				})
			})
		})
	})
}

func (p *process) seal(e failover.Effect, answer func(protocol.Position, string)) {
	before := p.core.Primary().Sealed()
	if err := p.core.Primary().Seal(e.Epoch, e.To, p.w.now); err != nil {
		p.w.tell("%s does not seal: %s", p.n.name, err)
		answer(protocol.Position{}, err.Error())
		return
	}
	if !before { // the end of an earlier seal may not have been carried out yet
		p.sealing = sealing{since: p.w.now}
	}
	p.sealing.answer = answer
}

// sealed answers the monitor that the successor has every record.
func (p *process) sealed(e replication.Effect) {
	if !p.core.Primary().Sealed() {
		return // the seal has ended since
	}
	p.w.check.sealed(p.w, p, e)
	p.sealing.at = e.Position
	if p.sealing.answer != nil {
		p.sealing.answer(e.Position, "")
		p.sealing.answer = nil
	}
}

func (p *process) reopened(why string) {
	if p.sealing.answer != nil {
		p.sealing.answer(protocol.Position{}, why)
	}
	p.sealing = sealing{}
	p.next()
}

// sealed checks that the successor has all records of the primary.
func (c *checker) sealed(w *world, p *process, e replication.Effect) {
	w.tell("%s is sealed at %s for %s", p.n.name, e.Position, e.Peer)
	if d := w.directory(e.Peer); d != nil && (e.Position != p.dir.last() || !holds(d, e.Position, d.durable)) {
		c.fail(w, "%s is sealed at %s with %s, and %s has %s (%d durable)", p.n.name, e.Position, p.dir.last(), e.Peer, d.last(), d.durable)
	}
}

// sealedFor checks that a seal ends in time, and that the primary appends nothing
// meanwhile.
func (c *checker) sealedFor(w *world, p *process) {
	if !p.core.Primary().Sealed() {
		return
	}
	if s := p.sealing; !s.since.IsZero() && w.now.Sub(s.since) > simConfig().SealFor {
		c.fail(w, "%s has been sealed since %s", p.n.name, s.since.Sub(w.start))
	}
	if at := p.sealing.at; at.Seq > 0 && at != p.dir.last() {
		c.fail(w, "%s was sealed at %s and goes on to %s", p.n.name, at, p.dir.last())
	}
}

// completed counts the completed changes of the primary.
func (c *checker) completed(w *world, f failover.Failover) {
	c.failovers++
	if f.Kind == registry.KindSwitchover {
		c.switchovers++
	}
	w.tell("monitor: %s complete: %v", f.Kind, f.Timeline())
}

// switchOver orders a switchover to a random node.
func (w *world) switchOver() {
	o := failover.Order{By: "somebody", Reason: "a change"}
	if w.rng.IntN(2) == 0 {
		o.To = w.anyNode().name
	}
	w.monitor.event(func() { w.ordered(w.monitor.core.Switchover(o, w.now)) })
}

// failOver orders a failover, regardless of the primary's state.
func (w *world) failOver() {
	o := failover.Order{By: "somebody", Reason: "a change"}
	if w.rng.IntN(2) == 0 {
		o.To = w.anyNode().name
	}
	w.monitor.event(func() { w.ordered(w.monitor.core.FailOver(o, w.now)) })
}

func (w *world) ordered(order uint64, err error) {
	if err != nil {
		w.tell("monitor refuses an order: %s", err)
		return
	}
	w.tell("monitor takes order %d", order)
}

// planRestores raises the epoch now and then, as a restore does, in one of four simulated clusters. It
// has its own random numbers, so that the other clusters stay the same.
func (w *world) planRestores() {
	rng := rand.New(rand.NewPCG(w.seed, 9))
	if rng.IntN(4) > 0 {
		return
	}
	w.every(70*time.Millisecond, func() bool {
		if m := w.monitor; !w.calm && rng.IntN(10) == 0 {
			least := w.reg.Maps[0].Epoch + protocol.Epoch(rng.IntN(2)*rng.IntN(300)) // less than an adoption skips
			m.event(func() {
				if c, err := m.core.RaiseEpoch(protocol.DefaultMapName, "somebody", least, w.now); err == nil {
					w.tell("%s raises the epoch for a restore", m.name)
					w.check.restores++
					m.propose(registry.Command{RaiseEpoch: c})
				}
			})
		}
		return !w.calm
	})
}

// pauseAwhile pauses failover for a while.
func (w *world) pauseAwhile() {
	w.pause(true)
	w.after(w.away(), func() { w.pause(false) })
}

func (w *world) pause(on bool) {
	if s := w.reg.Settings; s.Paused != on {
		s.Paused = on
		w.tell("failovers paused: %v", on)
		w.apply(registry.Command{SetConfig: &registry.SetConfig{Settings: s}})
	}
}

// handOff asks a node to stop. It exits when it has no role left to hand over, or after
// 5 s, and is started again.
func (w *world) handOff() {
	p := w.anyNode().process
	if p == nil || p.dead || p.stopping {
		return
	}
	w.tell("%s is asked to stop", p.n.name)
	p.stopping = true
	p.event(p.heartbeat)
	until := w.now.Add(5 * time.Second)
	w.every(10*time.Millisecond, func() bool {
		p.event(func() {
			switch {
			case p.core.MayExit():
				w.check.handOffs++
			case w.now.Before(until):
				return
			}
			w.tell("%s has stopped, nothing left to hand over: %v", p.n.name, p.core.MayExit())
			w.stop(p.n, w.away())
		})
		return !p.dead
	})
}
