package replication

import (
	"slices"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
)

// bounds limits an exploration. Within them, every order of events is tried.
type bounds struct {
	nodes int
	// fine separates all steps. Without it, steps whose order cannot matter are
	// combined: see TestExploration.
	fine bool

	epochs                                 protocol.Epoch
	writes, reads, crashes, losses, breaks int
	versions                               protocol.Version // new versions of the configuration
	// late is how many old versions may still be on their way, as a configuration or as
	// the basis of a request.
	late int
	// wires is how many connections of one standby may still deliver messages.
	wires int
	// cuts separates the cutting of a journal from the handshake that requires it.
	cuts bool
}

const (
	maxEpochs = 4
	maxNodes  = 3
)

// spot is one state of a whole cluster: real replicas and a real registry, with
// simulated disks and network, and without time. A state that was reached is immutable:
// a step copies what it changes.
type spot struct {
	b        *bounds // limits, counted from the root
	reg      registry.Registry
	records  []protocol.MapConfig    // the newest configurations, oldest first: each may arrive at any time
	bag      []protocol.ChangeInSync // all requests of primaries: each may be applied at any time
	machines [maxNodes]*machine
	wires    []*wire
	own      [maxNodes]bool // machines that were copied for the present step
	ledger   ledger

	writes, reads, crashes, losses, breaks int // events so far
	last                                   protocol.Version
}

// machine is a node: its directory and its process. A process that dies restarts at
// once, but does nothing before it receives a configuration.
type machine struct {
	lives    int // directories so far
	accepted protocol.Epoch
	journal  []written
	durable  int           // journal[:durable] is synced
	cut      *protocol.Seq // the journal is being cut after this seq

	me    protocol.ReplicaBoot
	core  *Replica
	work  []Effect // effects of a role change that are not carried out yet
	conns ConnID
	seen  protocol.Seq // the commit seq at the last check

	lead    protocol.Epoch // the epoch that this process leads; 0: none
	told    protocol.Seq   // acknowledged up to here in its leadership
	reading []reading
}

type written struct {
	at     protocol.Position
	commit protocol.Seq // the commit seq when it was appended
}

// reading is a linearizable read that waits at a primary. Its answer must include all
// records up to floor.
type reading struct {
	floor, shows protocol.Seq
	round        uint64
}

// wire is a connection between a standby and a primary: one queue in each direction.
// After it breaks, nothing more is sent, messages under way may still arrive, and each
// end notices the break at any later time.
type wire struct {
	from, to int    // the standby and the primary
	sid, pid ConnID // its number at each end
	broken   bool
	deaf     bool // the primary's end is closed

	epoch     protocol.Epoch // of the accepted handshake
	next      protocol.Seq   // the next record to send
	committed protocol.Seq
	confirm   uint64

	up, down []parcel
}

// parcel is a message. The fields that are set determine its kind.
type parcel struct {
	hello   *Hello
	welcome bool
	part    protocol.Seq

	epoch   protocol.Epoch
	records []written
	commit  protocol.Seq
	confirm uint64
	ack     bool
	durable protocol.Seq
}

func (m *machine) last() protocol.Position {
	if len(m.journal) == 0 {
		return protocol.Position{}
	}
	return m.journal[len(m.journal)-1].at
}

func (m *machine) saved() Saved {
	s := Saved{Accepted: m.accepted, Last: m.last()}
	for _, r := range m.journal {
		s.Commit = max(s.Commit, r.commit)
		if n := len(s.Boundaries); n == 0 || s.Boundaries[n-1].Epoch != r.at.Epoch {
			s.Boundaries = append(s.Boundaries, protocol.Boundary{Epoch: r.at.Epoch, First: r.at.Seq})
		}
	}
	return s
}

// uuidOf names the directories of a node: A1, A2.
func uuidOf(i, life int) protocol.UUID {
	const all = "A1A2B1B2C1C2"
	return protocol.UUID(all[4*i+2*life-2:][:2])
}

// nodeOf is the inverse of uuidOf.
func nodeOf(u protocol.UUID) (i, life int) { return int(u[0] - 'A'), int(u[1] - '0') }

func nameOf(i int) string { return "ABC"[i:][:1] }

func addressOf(i int) string { return nameOf(i) + ":1" }

// copy returns a state that may be changed. Machines and connections are still shared
// until machine or wire copies them.
func (s *spot) copy() *spot {
	c := *s
	c.records = slices.Clip(s.records)
	c.bag = slices.Clip(s.bag)
	c.wires = slices.Clone(s.wires)
	c.ledger.settled = slices.Clip(s.ledger.settled)
	c.own = [maxNodes]bool{}
	return &c
}

// machine returns a node that may be changed.
func (s *spot) machine(i int) *machine {
	if !s.own[i] {
		m := *s.machines[i]
		m.journal = slices.Clip(m.journal)
		m.work = slices.Clone(m.work)
		m.reading = slices.Clone(m.reading)
		m.core = m.core.copyForExploring()
		s.machines[i], s.own[i] = &m, true
	}
	return s.machines[i]
}

// wire returns a connection that may be changed.
func (s *spot) wire(i int) *wire {
	w := *s.wires[i]
	w.up, w.down = slices.Clip(w.up), slices.Clip(w.down)
	s.wires[i] = &w
	return &w
}

// directory returns the node whose present directory is u, or nil.
func (s *spot) directory(u protocol.UUID) *machine {
	i, life := nodeOf(u)
	if m := s.machines[i]; m.lives == life {
		return m
	}
	return nil
}

// current returns the newest connection of node i, unless it is broken.
func (s *spot) current(i int) int {
	return slices.IndexFunc(s.wires, func(w *wire) bool {
		return w.from == i && !w.broken && w.sid == s.machines[i].core.follow.conn
	})
}

func (s *spot) record() protocol.MapConfig { return s.reg.Maps[0] }

// applies applies a command to the registry. A refused one changes nothing.
func (s *spot) applies(c registry.Command) bool {
	before := s.record()
	reg, err := s.reg.Apply(c)
	if err != nil {
		return false
	}
	s.reg = reg
	s.reg.History, s.reg.NextID = nil, 0
	now := s.record()
	s.ledger.registry(before, now)
	if c.Register == nil || now.Version != before.Version {
		s.records = append(s.records, now)
		s.forget(s.b.late)
	}
	return true
}

// forget drops configurations and requests that are more than late versions old.
func (s *spot) forget(late int) {
	if n := len(s.records); n > late {
		s.records = s.records[n-late:]
	}
	oldest := s.records[0].Version
	if slices.ContainsFunc(s.bag, func(c protocol.ChangeInSync) bool { return c.Version < oldest }) {
		s.bag = slices.DeleteFunc(slices.Clone(s.bag), func(c protocol.ChangeInSync) bool { return c.Version < oldest })
	}
}

// asks stores a primary's request.
func (s *spot) asks(c protocol.ChangeInSync) {
	c.Reason = ""
	c.InSync = slices.Sorted(slices.Values(c.InSync))
	if !slices.ContainsFunc(s.bag, func(o protocol.ChangeInSync) bool {
		return o.Version == c.Version && o.Epoch == c.Epoch && o.Primary == c.Primary && slices.Equal(o.InSync, c.InSync) && slices.Equal(o.Added, c.Added)
	}) {
		s.bag = append(s.bag, c)
	}
}
