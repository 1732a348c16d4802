package replication

import (
	"slices"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
)

// bounds limits an exploration, which tries every interleaving of events within them.
type bounds struct {
	nodes int
	// fineGrained makes every step a separate event. Otherwise steps whose order cannot matter are merged; see
	// TestExploration.
	fineGrained bool

	epochs                                 protocol.Epoch
	writes, reads, crashes, losses, breaks int
	versions                               protocol.Version // number of new configuration versions
	// maxStale is the number of recent versions that may still be in flight, as a configuration or as the basis of a
	// request.
	maxStale int
	// conns is the number of connections per standby that may still deliver messages.
	conns int
	// slowTruncation makes journal truncation a separate step from the handshake that requires it.
	slowTruncation bool
	// overlaps is how many read-index rounds may start while an earlier one is in flight.
	overlaps int

	// readLeases lets every read use a read lease. It requires two nodes.
	readLeases  bool
	clockSteps  int  // how often the clocks may advance
	uptimeStops bool // the holders' clocks never advance, which the protocol does not tolerate
}

const (
	maxEpochs = 4
	maxNodes  = 3
)

// clusterState is one state of the model: real replicas and a real registry, with simulated disks and network. Only read
// leases use its clocks. Reached states are immutable, so a step copies whatever it modifies.
type clusterState struct {
	b        *bounds // relative to the root
	reg      registry.Registry
	configs  []protocol.MapConfig    // recent configurations, oldest first; each may arrive at any time
	requests []protocol.ChangeInSync // primaries' requests; each may be applied at any time
	machines [maxNodes]*machine
	conns    []*connection
	copied   [maxNodes]bool // machines already copied in this step
	checker  checker

	writes, reads, crashes, losses, breaks int // events so far
	clockSteps                             int
	maxVersion                             protocol.Version
}

// machine is a node's directory and process. A crashed process restarts immediately, but is idle until it receives a
// configuration.
type machine struct {
	directories int // directories so far
	accepted    protocol.Epoch
	journal     []journalEntry
	durable     int           // journal[:durable] is synced
	truncateTo  *protocol.Seq // pending truncation after this seq

	self           protocol.ReplicaIncarnation
	core           *Replica
	pendingEffects []Effect // pending effects of a role change
	conns          ConnID
	checkedCommit  protocol.Seq // the commit seq at the last check

	primaryEpoch protocol.Epoch // the epoch that this process leads, or 0
	acked        protocol.Seq   // highest seq acknowledged in that epoch
	reads        []pendingRead

	standbyReads []pendingStandbyRead
	orphan       tableModel // what a crashed process has left in shared memory
}

type journalEntry struct {
	at     protocol.Position
	commit protocol.Seq // the commit seq when it was appended
}

// pendingRead is a linearizable read waiting at a primary. It must observe all records up to floor.
type pendingRead struct {
	floor, readSeq protocol.Seq
	round          uint64
}

// connection links a standby to a primary, with one queue per direction. Once it breaks, nothing more is sent,
// in-flight messages may still arrive, and each end notices at an arbitrary later time.
type connection struct {
	from, to      int    // the standby and the primary
	sid, pid      ConnID // connection ID at the standby and at the primary
	broken        bool
	primaryClosed bool // the primary's end is closed

	epoch     protocol.Epoch // set by a successful handshake
	next      protocol.Seq   // the next record to send
	committed protocol.Seq
	confirm   uint64

	up, down []message
}

// message is a union of all message kinds, distinguished by which fields are set.
type message struct {
	hello         *Hello
	helloResponse bool
	commonEnd     protocol.Seq

	epoch   protocol.Epoch
	records []journalEntry
	commit  protocol.Seq
	confirm uint64
	ack     bool
	durable protocol.Seq

	leaseRequest  ReadLeaseRequest
	leaseResponse ReadLeaseResponse
}

func (m *machine) last() protocol.Position {
	if len(m.journal) == 0 {
		return protocol.Position{}
	}
	return m.journal[len(m.journal)-1].at
}

func (m *machine) saved() PersistentState {
	s := PersistentState{Accepted: m.accepted, Last: m.last()}
	for _, r := range m.journal {
		s.Commit = max(s.Commit, r.commit)
		if n := len(s.Boundaries); n == 0 || s.Boundaries[n-1].Epoch != r.at.Epoch {
			s.Boundaries = append(s.Boundaries, protocol.Boundary{Epoch: r.at.Epoch, First: r.at.Seq})
		}
	}
	return s
}

// directoryUUID returns the UUID of a node's first or second directory, such as A1 or A2.
func directoryUUID(i, dirIndex int) protocol.UUID {
	const all = "A1A2B1B2C1C2"
	return protocol.UUID(all[4*i+2*dirIndex-2:][:2])
}

// parseUUID is the inverse of directoryUUID.
func parseUUID(u protocol.UUID) (i, dirIndex int) { return int(u[0] - 'A'), int(u[1] - '0') }

func nodeName(i int) string { return "ABC"[i:][:1] }

func nodeAddress(i int) string { return nodeName(i) + ":1" }

// copy returns a mutable copy of s. Machines and connections stay shared until mutableMachine or mutableConn copies
// them.
func (s *clusterState) copy() *clusterState {
	c := *s
	c.configs = slices.Clip(s.configs)
	c.requests = slices.Clip(s.requests)
	c.conns = slices.Clone(s.conns)
	c.checker.history = slices.Clip(s.checker.history)
	c.copied = [maxNodes]bool{}
	return &c
}

// mutableMachine returns node i, copying it on first use.
func (s *clusterState) mutableMachine(i int) *machine {
	if !s.copied[i] {
		m := *s.machines[i]
		m.journal = slices.Clip(m.journal)
		m.pendingEffects = slices.Clone(m.pendingEffects)
		m.reads = slices.Clone(m.reads)
		m.core = m.core.clone()
		s.machines[i], s.copied[i] = &m, true
	}
	return s.machines[i]
}

// mutableConn replaces connection i with a copy and returns the copy.
func (s *clusterState) mutableConn(i int) *connection {
	conn := *s.conns[i]
	conn.up, conn.down = slices.Clip(conn.up), slices.Clip(conn.down)
	s.conns[i] = &conn
	return &conn
}

// directory returns the node whose current directory is u, or nil.
func (s *clusterState) directory(u protocol.UUID) *machine {
	i, dirIndex := parseUUID(u)
	if m := s.machines[i]; m.directories == dirIndex {
		return m
	}
	return nil
}

// current returns the index of node i's latest connection, or -1 if it is broken or missing.
func (s *clusterState) current(i int) int {
	return slices.IndexFunc(s.conns, func(conn *connection) bool {
		return conn.from == i && !conn.broken && conn.sid == s.machines[i].core.standby.conn
	})
}

func (s *clusterState) config() protocol.MapConfig { return s.reg.Maps[0] }

// apply applies c to the registry and reports whether it was accepted.
func (s *clusterState) apply(c registry.Command) bool {
	before := s.config()
	reg, err := s.reg.Apply(c)
	if err != nil {
		return false
	}
	s.reg = reg
	s.reg.History, s.reg.LastEventID = nil, 0
	now := s.config()
	s.checker.checkConfigChange(before, now)
	if c.Register == nil || now.Version != before.Version {
		s.configs = append(s.configs, now)
		s.prune(s.b.maxStale)
	}
	return true
}

// prune drops configurations and requests that are more than maxStale versions old.
func (s *clusterState) prune(maxStale int) {
	if n := len(s.configs); n > maxStale {
		s.configs = s.configs[n-maxStale:]
	}
	oldest := s.configs[0].Version
	if slices.ContainsFunc(s.requests, func(c protocol.ChangeInSync) bool { return c.Version < oldest }) {
		s.requests = slices.DeleteFunc(slices.Clone(s.requests), func(c protocol.ChangeInSync) bool { return c.Version < oldest })
	}
}

// addRequest records a primary's request, unless it is a duplicate.
func (s *clusterState) addRequest(c protocol.ChangeInSync) {
	c.Cause, c.Note = "", ""
	c.InSync = slices.Sorted(slices.Values(c.InSync))
	if !slices.ContainsFunc(s.requests, func(o protocol.ChangeInSync) bool {
		return o.Version == c.Version && o.Epoch == c.Epoch && o.Primary == c.Primary && slices.Equal(o.InSync, c.InSync) && slices.Equal(o.Added, c.Added)
	}) {
		s.requests = append(s.requests, c)
	}
}
