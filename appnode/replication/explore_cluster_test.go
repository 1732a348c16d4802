package replication

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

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

// move is a possible event: a kind and up to three arguments.
type move struct{ kind, a, b, c uint8 }

const (
	moveDown        uint8 = iota // the standby receives a message
	moveUp                       // the primary receives a message
	moveDial                     // a standby connects
	moveConfig                   // a node receives a configuration
	moveApply                    // the registry receives a primary's request
	movePromote                  // the registry receives a promotion
	moveWrite                    // a client writes
	moveRead                     // a client reads
	moveSync                     // a sync completes
	moveWork                     // the next effect of a role change runs
	moveTick                     // a primary checks its standbys
	moveRegister                 // a node registers
	moveBreak                    // a connection breaks
	moveNoticeBreak              // the primary notices a broken connection
	moveFault                    // a standby reports that it cannot store records
	moveCrash                    // a node crashes and restarts
	moveLoseDisk                 // a node loses its disk
	moveClock                    // the clocks advance
)

// The choices for which replicas a promotion marks as down.
const (
	downNone   uint8 = iota
	downOld          // the old primary
	downOthers       // all others
	downChoices
)

// moves appends the possible next events to out. Some of them may be no-ops.
func (s *clusterState) moves(out []move) []move {
	b := s.b
	add := func(enabled bool, kind uint8, args ...int) {
		if enabled {
			m := move{kind: kind}
			for i, v := range args {
				*[]*uint8{&m.a, &m.b, &m.c}[i] = uint8(v)
			}
			out = append(out, m)
		}
	}
	for k, conn := range s.conns {
		add(len(conn.down) > 0, moveDown, k)
		add(len(conn.up) > 0 && !conn.primaryClosed, moveUp, k)
		add(!conn.broken && s.breaks < b.breaks, moveBreak, k)
		add(conn.broken && !conn.primaryClosed && conn.pid != 0, moveNoticeBreak, k)
		add(b.fineGrained && !conn.broken && !conn.primaryClosed && conn.pid != 0 && s.breaks < b.breaks, moveFault, k)
	}
	cfg := s.config()
	for i, m := range s.machines[:b.nodes] {
		add(m.core.phase == phaseStandby && len(m.pendingEffects) == 0 && m.durable == len(m.journal) && m.truncateTo == nil && s.current(i) < 0 &&
			s.directory(m.core.config.Primary.UUID) != nil, moveDial, i)
		for k, r := range s.configs {
			add(r.Version != m.core.config.Version, moveConfig, i, k)
		}
		isPrimary := m.primaryEpoch != 0 && m.core.primary != nil && len(m.pendingEffects) == 0
		add(isPrimary && m.core.Serving() && s.writes < b.writes, moveWrite, i)
		add(isPrimary && m.core.Serving() && s.reads < b.reads, moveRead, i)
		add(m.core.standby.readLease.enabled && s.reads < b.reads, moveRead, i)
		add((b.fineGrained && m.durable < len(m.journal)) || m.truncateTo != nil, moveSync, i)
		add(len(m.pendingEffects) > 0, moveWork, i)
		add(b.fineGrained && m.core.primary != nil, moveTick, i)
		add(b.fineGrained, moveRegister, i)
		add(s.crashes < b.crashes, moveCrash, i, 1)
		add(s.crashes < b.crashes && m.durable < len(m.journal), moveCrash, i, 0)
		add(s.losses < b.losses && m.directories == 1 && len(m.journal) > 0 && s.canLoseDisk(i), moveLoseDisk, i)
		for k := range s.configs {
			for down := range int(downChoices) {
				add(cfg.Epoch < b.epochs && cfg.Version < s.maxVersion, movePromote, i, k, down)
			}
		}
	}
	for k := range s.requests {
		add(cfg.Version < s.maxVersion, moveApply, k)
	}
	add(s.clockSteps < b.clockSteps, moveClock)
	return out
}

// canLoseDisk reports whether an in-sync replica would remain if node i lost its disk. Otherwise data loss is expected.
func (s *clusterState) canLoseDisk(i int) bool {
	return slices.ContainsFunc(s.config().InSync, func(u protocol.UUID) bool {
		n, _ := parseUUID(u)
		return n != i && s.directory(u) != nil
	})
}

// step returns the state after mv, or nil if mv is a no-op. A panic, such as a failed assertion, counts as a violation.
func (s *clusterState) step(mv move) (next *clusterState) {
	n := s.copy()
	defer func() {
		if p := recover(); p != nil {
			n.checker.fail("panic: %v", p)
			next = n
		}
	}()
	if !n.applyMove(mv) {
		return nil
	}
	n.dropDeadConns()
	n.checkInvariants()
	return n
}

func (s *clusterState) applyMove(mv move) bool {
	a := int(mv.a)
	switch mv.kind {
	case moveDown, moveUp:
		s.deliver(a, mv.kind == moveDown)
	case moveDial:
		s.dial(a)
		s.advance(a)
	case moveConfig:
		if !s.offerConfig(a, s.configs[mv.b]) {
			return false
		}
		s.advance(a)
	case moveApply:
		c := s.requests[a]
		return s.apply(registry.Command{ChangeInSync: &c})
	case movePromote:
		return s.promote(a, s.configs[mv.b], mv.c)
	case moveWrite:
		s.writes++
		s.appendRecord(a)
		s.advance(a)
	case moveRead:
		s.reads++
		s.startRead(a)
		s.advance(a)
	case moveSync:
		s.sync(a)
		s.advance(a)
	case moveWork:
		s.runRoleEffect(a)
		s.advance(a)
	case moveTick:
		s.mutableMachine(a).core.Tick(s.now())
		s.advance(a)
	case moveClock:
		s.advanceClock()
	case moveRegister:
		return s.register(a)
	case moveBreak:
		s.breaks++
		s.mutableConn(a).broken = true
	case moveNoticeBreak:
		conn := s.mutableConn(a)
		conn.primaryClosed, conn.up = true, nil
		s.mutableMachine(conn.to).core.Primary().HandleDisconnect(conn.pid, s.now())
		s.advance(conn.to)
	case moveFault:
		conn := s.conns[a]
		s.breaks++
		s.mutableMachine(conn.to).core.Primary().HandleFault(conn.pid, conn.epoch, "disk_full", s.now())
		s.advance(conn.to)
	case moveCrash, moveLoseDisk:
		s.crashes++
		orphan := s.lastTable(s.machines[a])
		s.kill(a, mv.b == 1)
		if m := s.mutableMachine(a); mv.kind == moveLoseDisk {
			s.crashes--
			s.losses++
			m.directories, m.accepted, m.journal, m.durable = m.directories+1, 0, nil, 0
		}
		s.start(a)
		s.mutableMachine(a).orphan = orphan
	}
	return true
}

// promote proposes node i's registered incarnation as the primary, based on the configuration base. The registry may
// reject it.
func (s *clusterState) promote(i int, base protocol.MapConfig, down uint8) bool {
	e := s.reg.Nodes[nodeName(i)]
	p := registry.Promote{Version: base.Version, Primary: protocol.ReplicaIncarnation{UUID: e.UUID, Incarnation: e.Incarnation}}
	for _, u := range base.InSync {
		if u != e.UUID && (down == downOthers || (down == downOld && u == base.Primary.UUID)) {
			p.Down = append(p.Down, u)
		}
	}
	if (down != downNone && len(p.Down) == 0) || (down == downOld && len(p.Down) == len(base.InSync)-1) {
		return false // equivalent to another choice
	}
	return s.apply(registry.Command{Promote: &p})
}

// startRead starts a read at node i.
func (s *clusterState) startRead(i int) {
	m := s.mutableMachine(i)
	if m.core.phase == phaseStandby {
		read, _ := m.core.BeginStandbyRead(s.uptime(), m.core.Commit())
		m.standbyReads = append(m.standbyReads, pendingStandbyRead{read, s.checker.readFloor()})
		return
	}

	r := pendingRead{floor: s.checker.readFloor(), readSeq: m.core.Commit()}
	if leased, _ := m.core.Primary().UseReadLease(s.uptime()); leased || m.core.Primary().IsAlone() {
		s.checker.checkRead(m, r)
		return
	}
	r.round = m.core.Primary().JoinRound(s.now())
	m.reads = append(m.reads, r)
}

// describe formats mv for a trace.
func (s *clusterState) describe(mv move) string {
	subject := func() string { return nodeName(int(mv.a)) }
	connName := func() string {
		conn := s.conns[mv.a]
		return fmt.Sprintf("%s-%s", nodeName(conn.from), nodeName(conn.to))
	}
	switch mv.kind {
	case moveDown, moveUp:
		conn := s.conns[mv.a]
		to, queue := nodeName(conn.to), conn.up
		if mv.kind == moveDown {
			to, queue = nodeName(conn.from), conn.down
		}
		if s.b.fineGrained {
			queue = queue[:1]
		}
		return fmt.Sprintf("%s receives from %s: %s", to, strings.Trim(strings.Replace(connName(), to, "", 1), "-"), formatMessages(queue))
	case moveDial:
		return subject() + " dials " + string(s.machines[mv.a].core.config.Primary.UUID)
	case moveConfig:
		return subject() + " receives " + formatConfig(s.configs[mv.b])
	case moveApply:
		c := s.requests[mv.a]
		return fmt.Sprintf("the registry receives from %s on v%d: in sync %v", c.Primary, c.Version, c.InSync)
	case movePromote:
		return fmt.Sprintf("the monitor promotes %s on v%d, down: %s", subject(), s.configs[mv.b].Version,
			[...]string{"none", "the old primary", "all others"}[mv.c])
	case moveClock:
		return "the clocks advance"
	case moveCrash:
		return fmt.Sprintf("%s crashes and restarts, unsynced tail %s", subject(), [...]string{"lost", "kept"}[mv.b])
	case moveBreak:
		return "the connection " + connName() + " breaks"
	case moveNoticeBreak:
		return "the primary learns that " + connName() + " is broken"
	case moveFault:
		return "the standby of " + connName() + " reports a full disk"
	}
	return subject() + map[uint8]string{
		moveWrite: " writes", moveRead: " starts a read", moveSync: " completes a sync", moveWork: " continues its role change",
		moveTick: " checks its standbys", moveRegister: " registers", moveLoseDisk: " loses its disk and starts empty",
	}[mv.kind]
}

func formatConfig(r protocol.MapConfig) string {
	return fmt.Sprintf("v%d: epoch %d of %s, in sync %v, down %v", r.Version, r.Epoch, r.Primary, r.InSync, r.Down)
}

func formatMessages(messages []message) string {
	var out []string
	for _, p := range messages {
		switch {
		case p.hello != nil:
			out = append(out, fmt.Sprintf("hello, epoch %d, %d records", p.hello.Epoch, p.hello.Last))
		case p.helloResponse:
			out = append(out, fmt.Sprintf("hello response, epoch %d, common end %d", p.epoch, p.commonEnd))
		}
		for _, r := range p.records {
			out = append(out, "record "+r.at.String())
		}
		if p.ack {
			out = append(out, fmt.Sprintf("ack %d", p.durable))
		}
		if p.commit > 0 {
			out = append(out, fmt.Sprintf("commit %d", p.commit))
		}
		if p.confirm > 0 {
			out = append(out, fmt.Sprintf("confirm %d", p.confirm))
		}
		if p.leaseRequest.SentAt > 0 {
			out = append(out, fmt.Sprintf("read lease request %s", p.leaseRequest.SentAt))
		}
		if p.hasLeaseResponse() {
			out = append(out, fmt.Sprintf("read lease response %+v", p.leaseResponse))
		}
	}
	return strings.Join(out, ", ")
}

// summary describes a state in one line.
func (s *clusterState) summary() string {
	out := fmt.Sprintf("registry %s", formatConfig(s.config()))
	for i, m := range s.machines[:s.b.nodes] {
		out += fmt.Sprintf("; %s %s", nodeName(i), m.core.Role())
		if m.core.Role() == protocol.RolePrimary {
			out += fmt.Sprintf(" of %d maximal set %v", m.core.AcceptedEpoch(), m.core.Primary().MaximalSet())
		}
		out += fmt.Sprintf(" v%d %s durable %d commit %d", m.core.config.Version, m.last(), m.durable, m.core.Commit())
	}
	return out
}

// timelessLimits returns limits with no timeouts and no backoff. In their place, disconnects and fault
// reports can occur at any time.
func timelessLimits(b *bounds) Limits {
	const never = 10000 * time.Hour
	c := DefaultLimits()
	c.AckTimeout, c.BacklogTimeout, c.BackoffResetDelay = never, never, never
	c.RequestInterval, c.SuspendThreshold, c.KeepaliveInterval = never, never, never
	c.ReconnectTimeout, c.MinBackoff, c.MaxBackoff = 0, 0, 0
	c.MaxEnterLagBytes = 1 << 40
	c.OverlapDelay, c.MaxRounds = 0, 1+b.overlaps
	return c
}

// start starts node i's process from the data in its directory.
func (s *clusterState) start(i int) {
	m := s.mutableMachine(i)
	count := m.self.Incarnation.Count + 1
	if m.self.UUID != directoryUUID(i, m.directories) {
		count = 1
	}
	m.self = protocol.ReplicaIncarnation{UUID: directoryUUID(i, m.directories), Incarnation: protocol.Incarnation{Count: count, Nonce: "n"}}
	m.durable = len(m.journal)
	m.core = New(timelessLimits(s.b), 0, m.self, m.saved())
	if s.b.readLeases {
		m.core.OnStart(s.now(), true)
		m.standbyReads = nil
	}
	m.pendingEffects, m.primaryEpoch, m.acked, m.reads, m.conns, m.truncateTo = nil, 0, 0, nil, 0, nil
	m.checkedCommit = m.core.Commit()
	if !s.b.fineGrained {
		s.register(i)
	}
}

// register registers node i's current incarnation.
func (s *clusterState) register(i int) bool {
	m := s.machines[i]
	if e, ok := s.reg.Nodes[nodeName(i)]; ok && e.UUID == m.self.UUID && e.Incarnation == m.self.Incarnation {
		return false
	}
	return s.apply(registry.Command{Register: &registry.Register{
		Node: registry.NodeEntry{
			Name: nodeName(i), UUID: m.self.UUID, Incarnation: m.self.Incarnation, Address: nodeAddress(i),
			Priority: protocol.DefaultPriority,
		},
		Epoch: m.accepted, Empty: len(m.journal) == 0,
	}})
}

// kill crashes node i's process. Unsynced records survive only if keep is true.
func (s *clusterState) kill(i int, keep bool) {
	m := s.mutableMachine(i)
	if !keep {
		m.journal = slices.Clip(m.journal[:m.durable])
	}
	for k, conn := range s.conns {
		if conn.from == i {
			conn = s.mutableConn(k)
			conn.broken, conn.down, conn.sid = true, nil, 0
		}
		if conn.to == i {
			conn = s.mutableConn(k)
			conn.broken, conn.primaryClosed, conn.up = true, true, nil
		}
	}
}

// advance performs the work that the last event at node i has unblocked.
func (s *clusterState) advance(i int) {
	m := s.mutableMachine(i)
	if !s.b.fineGrained && m.core.primary != nil {
		m.core.Tick(s.now())
	}
	for progress := true; progress; {
		s.checkProgress(i)
		progress = m.core.HasEffects()
		for _, e := range slices.Clone(m.core.Effects()) {
			s.handleEffect(i, e)
		}
		for !s.b.fineGrained && len(m.pendingEffects) > 0 {
			s.runRoleEffect(i)
			progress = true
		}
	}
	s.replicate(i)
	if s.b.readLeases {
		s.checkStandbyReads(m)
		s.sendReadLeaseMessages(i)
	}
}

// checkProgress checks the replica's newly committed records and confirmed reads.
func (s *clusterState) checkProgress(i int) {
	m := s.mutableMachine(i)
	if c := m.core.Commit(); c != m.checkedCommit {
		s.checker.checkCommit(m, m.checkedCommit, c)
		m.checkedCommit = c
	}
	if m.primaryEpoch == 0 || m.core.primary == nil {
		return
	}
	if done := min(m.checkedCommit, m.last().Seq); done > m.acked && s.checker.violation == "" {
		m.acked = done
		s.checker.recordAck(m.journal[done-1].at)
	}
	done := m.core.Primary().EndRound(s.now())
	m.reads = slices.DeleteFunc(m.reads, func(r pendingRead) bool {
		if !m.core.Serving() || r.round > done {
			return false
		}
		s.checker.checkRead(m, r)
		return true
	})
}

// handleEffect queues the effects of a role change and executes all others immediately.
func (s *clusterState) handleEffect(i int, e Effect) {
	switch e.Kind {
	case EffectPropose:
		s.addRequest(e.Change)
	case EffectDropPeer:
		for k, conn := range s.conns {
			if conn.to == i && conn.pid == e.Conn && !conn.primaryClosed {
				conn = s.mutableConn(k)
				conn.broken, conn.primaryClosed, conn.up = true, true, nil
			}
		}
	case EffectLog, EffectServe, EffectQuiesced, EffectResume:
	case EffectEndRole, EffectPersistEpoch, EffectCompleteRoleChange, EffectBeginPrimary, EffectBeginStandby:
		s.mutableMachine(i).pendingEffects = append(s.mutableMachine(i).pendingEffects, e)
	}
}

// runRoleEffect executes the next effect of a role change.
func (s *clusterState) runRoleEffect(i int) {
	m := s.mutableMachine(i)
	e := m.pendingEffects[0]
	m.pendingEffects = m.pendingEffects[1:]
	switch e.Kind {
	case EffectEndRole:
		s.endRole(i)
	case EffectPersistEpoch:
		if e.Epoch < m.accepted {
			s.checker.fail("%s accepts epoch %d after %d", m.self, e.Epoch, m.accepted)
		}
		m.accepted = e.Epoch
	case EffectCompleteRoleChange:
		m.core.CompleteRoleChange(m.accepted, s.now())
	case EffectBeginPrimary:
		m.primaryEpoch, m.acked = e.Epoch, m.last().Seq
		s.checker.checkEpochStart(m)
		s.appendRecord(i)
	case EffectBeginStandby, EffectServe, EffectPropose, EffectDropPeer, EffectLog, EffectQuiesced, EffectResume:
	}
}

// endRole closes node i's connections and waits for its disk.
func (s *clusterState) endRole(i int) {
	m := s.mutableMachine(i)
	m.primaryEpoch, m.acked, m.reads = 0, 0, nil
	for k, conn := range s.conns {
		switch {
		case conn.to == i && !conn.primaryClosed:
			conn = s.mutableConn(k)
			conn.broken, conn.primaryClosed, conn.up = true, true, nil
		case conn.from == i && !conn.broken:
			s.mutableConn(k).broken = true
		}
	}
	s.sync(i)
}

// appendRecord appends a record at a primary.
func (s *clusterState) appendRecord(i int) {
	m := s.mutableMachine(i)
	at := protocol.Position{Epoch: m.primaryEpoch, Seq: m.last().Seq + 1}
	s.checker.checkAppend(m, at)
	m.journal = append(m.journal, journalEntry{at, m.core.Commit()})
	m.core.OnAppend(at, s.now())
	if !s.b.fineGrained {
		s.sync(i)
	}
}

// sync syncs node i's journal, and sends an acknowledgement if it is a connected standby.
func (s *clusterState) sync(i int) {
	m := s.mutableMachine(i)
	if m.truncateTo != nil {
		s.truncate(i)
		return
	}
	if m.durable == len(m.journal) {
		return
	}
	before := m.durable
	m.durable = len(m.journal)
	m.core.OnSync(protocol.Seq(m.durable), s.now())
	k := s.current(i)
	if k < 0 || m.core.Role() != protocol.RoleStandby {
		return
	}
	var commit protocol.Seq
	for _, r := range m.journal[before:] {
		commit = max(commit, r.commit)
	}
	conn := s.conns[k]
	_ = m.core.HandleCommit(conn.sid, conn.epoch, commit) // fails if the epoch has changed
	s.ack(k)
}

// dial opens a connection to the primary, dropping the oldest one if the bound is exceeded.
func (s *clusterState) dial(i int) {
	m := s.mutableMachine(i)
	to, _ := parseUUID(m.core.config.Primary.UUID)
	m.conns++
	h, err := m.core.StartHandshake(m.conns)
	if err != nil {
		m.conns--
		return
	}
	ownConns := 0
	for k, v := range slices.Backward(s.conns) {
		if v.from != i {
			continue
		}
		ownConns++
		if ownConns >= s.b.conns {
			conn := s.mutableConn(k)
			conn.broken, conn.up, conn.down = true, nil, nil
		}
	}
	s.conns = append(s.conns, &connection{from: i, to: to, sid: m.conns, up: []message{{hello: &h}}})
	if !s.b.fineGrained {
		s.deliver(len(s.conns)-1, false)
	}
}

// enqueue appends p to queue. In coarse scopes it merges p into the last queued message.
func (s *clusterState) enqueue(queue []message, p message) []message {
	n := len(queue)
	if s.b.fineGrained || n == 0 || queue[n-1].hello != nil || queue[n-1].helloResponse || queue[n-1].epoch != p.epoch || p.helloResponse {
		return append(queue, p)
	}
	q := queue[n-1]
	if q.hasLeaseResponse() { // Later messages could hide that a grant is outdated.
		return append(queue, p)
	}
	q.leaseRequest = cmp.Or(p.leaseRequest, q.leaseRequest)
	q.leaseResponse = p.leaseResponse
	q.records = append(slices.Clip(q.records), p.records...)
	q.commit, q.confirm = max(q.commit, p.commit), max(q.confirm, p.confirm)
	q.ack, q.durable = q.ack || p.ack, max(q.durable, p.durable)
	return append(slices.Clone(queue[:n-1]), q)
}

// replicate sends each of a primary's standbys any new records, commit seq and read-index round.
func (s *clusterState) replicate(i int) {
	m := s.machines[i]
	if m.primaryEpoch == 0 || m.core.primary == nil {
		return
	}
	for k, conn := range s.conns {
		if conn.to != i || conn.broken || conn.primaryClosed || conn.pid == 0 || conn.epoch != m.primaryEpoch {
			continue
		}
		for conn.next <= m.last().Seq {
			conn = s.mutableConn(k)
			conn.down = s.enqueue(conn.down, message{epoch: conn.epoch, records: []journalEntry{m.journal[conn.next-1]}})
			conn.next++
		}
		if c := m.core.Commit(); c > conn.committed {
			conn = s.mutableConn(k)
			conn.committed = c
			conn.down = s.enqueue(conn.down, message{epoch: conn.epoch, commit: c})
		}
		if n := m.core.Primary().LatestRound(); n > conn.confirm {
			conn = s.mutableConn(k)
			conn.confirm = n
			conn.down = s.enqueue(conn.down, message{epoch: conn.epoch, confirm: n})
		}
	}
}

// deliver delivers the next message in one direction, or all of them in coarse scopes. A handshake response is always a
// separate step, because its acknowledgement may be the last message to arrive.
func (s *clusterState) deliver(k int, down bool) {
	for {
		conn := s.mutableConn(k)
		queue := &conn.up
		if down {
			queue = &conn.down
		}
		if len(*queue) == 0 || s.checker.violation != "" {
			return
		}
		p := (*queue)[0]
		if down && s.machines[conn.from].truncateTo != nil && p.commit+protocol.Seq(p.confirm) == 0 && !p.helloResponse {
			return // the disk is busy
		}
		*queue = (*queue)[1:]
		switch {
		case p.hello != nil:
			s.handshake(k, p)
		case p.helloResponse:
			s.handleHelloResponse(k, p)
		case down:
			s.handleAtStandby(k, p)
		default:
			s.handleAtPrimary(k, p)
		}
		if down {
			s.advance(conn.from)
		} else {
			s.advance(conn.to)
		}
		if s.b.fineGrained || p.helloResponse || p.hasLeaseResponse() {
			return
		}
	}
}

// handshake delivers a standby's handshake to the primary.
func (s *clusterState) handshake(k int, p message) {
	conn := s.mutableConn(k)
	m := s.mutableMachine(conn.to)
	m.conns++
	// Clones are not modeled, so every process runs at its node's address.
	registered := maps.Clone(m.core.registered)
	if registered == nil {
		registered = map[protocol.UUID]protocol.IncarnationAddress{}
	}
	registered[p.hello.UUID] = protocol.IncarnationAddress{Incarnation: p.hello.Incarnation, Address: nodeAddress(conn.from)}
	m.core.registered = registered
	a := m.core.Primary().HandleHello(m.conns, *p.hello, s.now())
	if a.Rejected != "" {
		conn.broken, conn.primaryClosed = true, true
		return
	}
	conn.pid, conn.epoch, conn.next = m.conns, a.Epoch, a.CommonEnd+1
	if s.b.readLeases {
		m.core.EnableReadLeases(conn.pid)
	}
	if !conn.broken {
		conn.down = s.enqueue(conn.down, message{helloResponse: true, epoch: a.Epoch, commonEnd: a.CommonEnd})
	}
}

// handleHelloResponse truncates the journal to the prefix shared with the primary, and acknowledges that prefix.
func (s *clusterState) handleHelloResponse(k int, p message) {
	conn := s.conns[k]
	m := s.mutableMachine(conn.from)
	err := m.core.HandleHelloResponse(conn.sid, p.epoch, p.commonEnd)
	switch {
	case errors.Is(err, ErrCommitConflict):
		s.checker.fail("%s: %v", m.self, err)
		return
	case err != nil:
		return
	}
	if s.b.readLeases {
		m.core.EnableReadLeases(conn.sid)
	}
	if int(p.commonEnd) == len(m.journal) {
		s.ack(k)
		return
	}
	m.truncateTo = &p.commonEnd
	if !s.b.slowTruncation {
		s.truncate(conn.from)
	}
}

// truncate removes the records that the primary lacks, and acknowledges the rest.
func (s *clusterState) truncate(i int) {
	m := s.mutableMachine(i)
	m.journal = slices.Clip(m.journal[:*m.truncateTo])
	m.durable = len(m.journal)
	m.core.TruncateTo(*m.truncateTo)
	m.truncateTo = nil
	if k := s.current(i); k >= 0 {
		s.ack(k)
	}
}

func (s *clusterState) ack(k int) {
	conn := s.mutableConn(k)
	m := s.machines[conn.from]
	if m.core.CheckStream(conn.sid, conn.epoch) == nil && !conn.broken && !conn.primaryClosed {
		conn.up = s.enqueue(conn.up, message{epoch: conn.epoch, ack: true, durable: m.core.Durable()})
	}
}

// handleAtStandby handles a message from the primary after the handshake.
func (s *clusterState) handleAtStandby(k int, p message) {
	conn := s.mutableConn(k)
	m := s.mutableMachine(conn.from)
	if m.core.CheckStream(conn.sid, p.epoch) != nil {
		return
	}
	if m.truncateTo != nil { // only records wait for the disk
		conn.down = append([]message{{epoch: p.epoch, records: p.records}}, conn.down...)
		p.records = nil
	}
	for _, r := range p.records {
		if r.at.Seq != m.last().Seq+1 || r.at.Epoch < m.last().Epoch {
			s.checker.fail("%s: record %s comes after %s", m.self, r.at, m.last())
			return
		}
		s.checker.checkReplicated(m, r.at)
		m.journal = append(m.journal, r)
		m.core.OnAppendBatch(r.at, s.now())
	}
	if p.commit > 0 {
		_ = m.core.HandleCommit(conn.sid, p.epoch, p.commit)
	}
	s.handleReadLeaseMessage(m, conn.sid, p)
	if p.confirm > 0 && !conn.broken && !conn.primaryClosed && m.core.CheckStream(conn.sid, p.epoch) == nil {
		conn.up = s.enqueue(conn.up, message{epoch: p.epoch, confirm: p.confirm})
	}
	if !s.b.fineGrained {
		s.sync(conn.from)
	}
}

// handleAtPrimary handles a message from a standby.
func (s *clusterState) handleAtPrimary(k int, p message) {
	conn := s.conns[k]
	m := s.mutableMachine(conn.to)
	if conn.primaryClosed {
		return
	}
	if p.ack {
		if p.durable >= conn.next {
			s.checker.fail("%s acknowledges %d before it was sent", nodeName(conn.from), p.durable)
			return
		}
		m.core.Primary().HandleAck(conn.pid, p.epoch, Ack{Seq: p.durable, LagBytes: int64(m.last().Seq - p.durable)}, s.now())
	}
	if p.confirm > 0 {
		m.core.Primary().HandleRoundAck(conn.pid, p.epoch, p.confirm)
	}
	s.handleReadLeaseMessage(m, conn.pid, p)
}

// dropDeadConns drops the connections that have nothing left to deliver.
func (s *clusterState) dropDeadConns() {
	s.conns = slices.DeleteFunc(s.conns, func(conn *connection) bool {
		return conn.broken && len(conn.up)+len(conn.down) == 0 && (conn.primaryClosed || conn.pid == 0)
	})
}
