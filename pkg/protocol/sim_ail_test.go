package protocol_test

import (
	"math/rand/v2"
	"slices"
	"time"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/failover"
)

// ailment is what keeps a node from serving others while it runs and sends heartbeats.
type ailment struct {
	closed bool      // it answers no new connections, and keeps those that it has
	full   bool      // its disk has no room
	slow   time.Time // since when its disk has not completed a write; zero: it does
}

// drawAilment returns one of the three kinds.
func (w *world) drawAilment(rng *rand.Rand) ailment {
	return []ailment{{closed: true}, {full: true}, {slow: w.now}}[rng.IntN(3)]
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
			m.event(func() { m.core.Reached(n.name, w.answers(m.name, n), w.now) })
		}
		for _, o := range w.nodes {
			if p := o.process; p != nil && !p.dead && n != o && !w.now.Before(p.frozen) {
				if p.unanswered == nil {
					p.unanswered = map[string]int{}
				}
				if p.unanswered[n.name]++; w.answers(o.address, n) {
					p.unanswered[n.name] = 0
				}
			}
		}
	}
	w.after(failover.ReachEvery, w.ask)
}

// answers reports whether a node answers on a new connection.
func (w *world) answers(from string, n *node) bool {
	p := n.process
	return p != nil && !p.dead && !w.now.Before(p.frozen) && !n.ails.closed && !w.isCut(from, n.address) && !w.isCut(n.address, from)
}

// addAilments adds to a report what ails the node, and which others it does not reach.
func (p *process) addAilments(r *protocol.NodeReport) {
	r.Disk.Full = p.n.ails.full
	if since := p.n.ails.slow; !since.IsZero() {
		r.Disk.OldestUnsyncedMS = p.w.now.Sub(since).Milliseconds()
	}
	for _, n := range p.w.nodes {
		if p.unanswered[n.name] >= protocol.ClosedAfter {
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
	if w.runUntil(w.now.Add(3 * time.Second)); w.check.broken != "" || w.whole() != "" {
		return
	}
	before, all, kind := w.reg.Maps[0], w.ails.IntN(3) == 0, w.drawAilment(w.ails)
	for _, n := range w.nodes {
		if all || n.is(before.Primary.UUID) {
			n.ails = kind
		}
	}
	w.tell("the primary ails: %+v, all nodes: %v", kind, all)
	better := !all && w.monitor.core.Prospect(0, w.now).Candidate != "" && (before.Relieved.IsZero() || !kind.slow.IsZero())
	end := w.now.Add(10 * time.Second)
	if better {
		end = w.now.Add(time.Minute) // an earlier ailment may count against the standby's disk
	}
	for w.now.Before(end) && w.check.broken == "" && (!better || w.reg.Maps[0].Epoch == before.Epoch) {
		w.runUntil(w.now.Add(200 * time.Millisecond))
	}
	if changed := w.reg.Maps[0].Epoch != before.Epoch; changed != better {
		w.check.fail(w, "the primary ails (%+v, all nodes: %v), and a change of the primary is %v: %+v", kind, all, changed, w.monitor.core.Prospect(0, w.now))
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
		if n.ails = (ailment{}); n.is(w.reg.Maps[0].Primary.UUID) {
			n.ails = kind
		}
	}
	w.runUntil(w.now.Add(10 * time.Second))
	if w.check.broken == "" && w.reg.Maps[0].Epoch != epoch {
		w.check.fail(w, "the ailment moved along, and drives the map back")
	}
}

// isUnable reports whether a primary takes no writes.
func (n *node) isUnable() bool { return n.ails.full || !n.ails.slow.IsZero() }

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
