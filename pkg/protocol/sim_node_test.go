package protocol_test

import (
	"errors"
	"fmt"
	"slices"
	"time"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/replication"
)

// process is one incarnation of a node. It is a simplified model of the code that drives the replication core.
type process struct {
	w      *simulation
	n      *node
	dir    *directory
	me     protocol.ReplicaIncarnation
	core   *replication.Replica
	dead   bool
	frozen time.Time // paused until this time

	effects []replication.Effect
	working bool
	role    int  // incremented when a role ends
	busy    bool // a disk write is in flight
	commit  protocol.Seq

	lead         *primaryState
	peers        map[replication.ConnID]*stream // a primary's streams
	in           *stream                        // a standby's stream
	queue        []batch                        // received but not yet written
	connID       replication.ConnID
	standbyReads []*pendingRead // reads pending at a standby

	knows    map[string]protocol.UUID // the other nodes' directories, from the registry
	stopping bool                     // shutting down gracefully
	// reachFailures counts consecutive failed reachability checks per node.
	reachFailures  map[string]int
	quiescing      quiescing
	heartbeatConns [3]*heartbeatConn // indexed by monitor number
	level          protocol.FeatureLevel
}

// primaryState is the state that a process has only while it is the primary.
type primaryState struct {
	epoch protocol.Epoch
	queue int // writes waiting for the disk
	wait  []entry
	reads []*pendingRead

	requests  []queuedRequest    // requests waiting for the disk
	evaluated []evaluatedRequest // evaluated requests waiting for their commit
}

// batch is a group of records that arrived together on a stream.
type batch struct {
	s       *stream
	records []entry
}

func (s *simulation) startProcess(n *node) {
	if n.process != nil && !n.process.dead {
		return // already restarted by an operator
	}
	if n.dir == nil {
		n.directories++
		n.dir = &directory{uuid: protocol.UUID(fmt.Sprintf("%s%d", n.name, n.directories))}
	}
	n.dir.incarnations++
	p := &process{
		w: s, n: n, dir: n.dir, peers: map[replication.ConnID]*stream{},
		me: protocol.ReplicaIncarnation{UUID: n.dir.uuid, Incarnation: protocol.Incarnation{Count: n.dir.incarnations, Nonce: fmt.Sprintf("x%d", s.rng.Uint32())}},
	}
	n.dir.durable = len(n.dir.records)
	p.core = replication.New(simConfig(), 0, p.me, n.dir.saved())
	p.level = s.installedLevel()
	p.commit = p.core.Commit()
	n.process = p
	s.tracef("%s starts as %s with %s, accepted %d, commit %d", n.name, p.me, n.dir.last(), n.dir.accepted, p.commit)
	alive := func(do func()) func() bool {
		return func() bool {
			p.event(do)
			return !p.dead
		}
	}
	s.every(10*time.Millisecond, alive(p.tick))
	s.every(100*time.Millisecond, alive(p.heartbeat))
	s.every(15*time.Millisecond, alive(p.client))
	s.every(10*time.Millisecond, alive(p.read))
	p.event(p.heartbeat)
}

func simConfig() replication.Limits {
	c := replication.DefaultLimits()
	c.MaxBackoff = 4 * time.Second // lets standbys rejoin before the run ends
	c.EnterBytes = 8 * entryBytes
	c.OverlapDelay, c.MaxRounds = 0, 2 // makes reads both overlap and queue
	return c
}

const entryBytes = 100

// event runs do and then advances the process. If the process is frozen, the event is postponed.
func (p *process) event(do func()) {
	switch {
	case p.dead:
	case p.w.now.Before(p.frozen):
		p.w.after(p.frozen.Sub(p.w.now), func() { p.event(do) })
	default:
		do()
		p.advance()
	}
}

// later schedules do as an event of the process.
func (p *process) later(d time.Duration, do func()) { p.w.after(d, func() { p.event(do) }) }

// advance performs the work that the last event has unblocked.
func (p *process) advance() {
	if p.dead {
		return
	}
	if c := p.core.Commit(); c != p.commit {
		p.w.check.committed(p.w, p, p.commit, c)
		p.commit = c
	}
	if l := p.lead; l != nil {
		for len(l.wait) > 0 && l.wait[0].at.Seq <= p.acknowledgeable() {
			p.w.check.acknowledged(p.w, p, l.wait[0])
			l.wait = l.wait[1:]
		}
		p.respondCommitted()
		p.completeReads()
	}
	p.serveStandbyReads()
	if p.lead != nil {
		p.replicate()
	}
	if p.core.Pending() {
		p.kick()
	}
}

func (p *process) kick() {
	if !p.working {
		p.working = true
		p.later(p.w.upTo(time.Millisecond), p.work)
	}
}

// work executes the core's effects in order. The process may crash between any two of them.
func (p *process) work() {
	if len(p.effects) == 0 {
		p.effects = slices.Clone(p.core.Effects())
	}
	if len(p.effects) == 0 {
		p.working = false
		return
	}
	if p.do(p.effects[0]) {
		p.effects = p.effects[1:]
	}
	p.later(p.w.upTo(time.Millisecond), p.work)
}

// do executes e, and returns false if it must be retried.
func (p *process) do(e replication.Effect) bool {
	switch e.Kind {
	case replication.EffectEndRole:
		return p.endRole()
	case replication.EffectPersistEpoch:
		p.w.check.accepts(p.w, p.dir, e.Epoch)
		p.dir.accepted = e.Epoch
	case replication.EffectSettle:
		p.core.Settled(p.dir.accepted, p.w.now)
	case replication.EffectBeginPrimary:
		p.w.tracef("%s becomes primary of epoch %d after %s", p.n.name, e.Epoch, p.dir.last())
		p.lead = &primaryState{epoch: e.Epoch}
		p.append(1, p.me)
	case replication.EffectBeginStandby:
		p.w.tracef("%s follows %s in epoch %d", p.n.name, e.Peer, p.core.Accepted())
		p.dial(e.Peer)
	case replication.EffectServe:
		p.w.tracef("%s serves in epoch %d", p.n.name, e.Epoch)
	case replication.EffectPropose:
		p.propose(e.Change)
	case replication.EffectDropPeer:
		if s := p.peers[e.Conn]; s != nil {
			delete(p.peers, e.Conn)
			s.disconnect()
		}
	case replication.EffectLog:
		p.w.tracef("%s: %s: %s", p.n.name, e.Peer, e.Text)
	case replication.EffectQuiesced:
		p.quiesced(e)
	case replication.EffectReopen:
		p.reopened(e.Text)
	}
	return true
}

// endRole tears down the current role, and returns false while a disk write is still in flight.
func (p *process) endRole() bool {
	p.role++
	p.lead, p.queue, p.quiescing = nil, nil, quiescing{}
	if p.in != nil {
		p.in.disconnect()
		p.in = nil
	}
	for _, s := range p.streams() {
		s.disconnect()
	}
	p.peers = map[replication.ConnID]*stream{}
	return !p.busy
}

// append appends n records at the primary. They are replicated in parallel with the local sync.
func (p *process) append(n int, start protocol.ReplicaIncarnation) {
	for range n {
		p.appendOne(start, 0, false)
	}
	p.evaluateRequests()
	p.sync(nil)
}

// appendOne appends one record. request is its request ID, or 0 for none.
func (p *process) appendOne(start protocol.ReplicaIncarnation, request int, rejected bool) entry {
	p.w.writes++
	e := entry{
		at: protocol.Position{Epoch: p.lead.epoch, Seq: p.dir.last().Seq + 1}, id: p.w.writes,
		commit: p.core.Commit(), by: start, request: request, rejected: rejected,
	}
	p.w.check.appended(p.w, p, e)
	p.dir.records = append(p.dir.records, e)
	p.core.Appended(e.at, p.w.now)
	p.lead.wait = append(p.lead.wait, e)
	return e
}

// sync syncs the journal. Writes that arrive in the meantime wait for the next sync.
func (p *process) sync(done func()) {
	p.busy = true
	p.later(p.w.diskDelay(), func() {
		p.busy = false
		p.dir.durable = len(p.dir.records)
		p.core.Synced(protocol.Seq(p.dir.durable), p.w.now)
		if done != nil {
			done()
		}
		p.next()
	})
}

func (s *simulation) diskDelay() time.Duration {
	if s.faults.slowDisk && s.chance(60) {
		return s.upTo(700 * time.Millisecond)
	}
	return 50*time.Microsecond + s.upTo(2*time.Millisecond)
}

// next starts the work that is waiting for the disk.
func (p *process) next() {
	switch {
	case p.busy:
	case p.lead != nil && p.lead.queue+len(p.lead.requests) > 0 && !p.core.Primary().Quiesced():
		n := p.lead.queue
		p.lead.queue = 0
		p.append(n, protocol.ReplicaIncarnation{})
	case len(p.queue) > 0:
		p.takeBatch()
	}
}

// client submits a few writes if the node is serving.
func (p *process) client() {
	if p.lead == nil || !p.core.Serving() || p.w.rng.IntN(3) == 0 || p.n.rejectsWrites() {
		return
	}
	p.lead.queue += 1 + p.w.rng.IntN(3)
	p.next()
}

func (p *process) tick() {
	p.core.Tick(p.w.now)
	p.w.check.quiescedFor(p.w, p)
	if p.lead != nil && p.core.Primary().ConfirmDue(p.w.now) {
		p.core.Primary().BeginRound(p.w.now)
	}
}

// die crashes the process, losing a random suffix of the unsynced records.
func (p *process) die() {
	p.dead = true
	d := p.dir
	keep := d.durable + p.w.rng.IntN(len(d.records)-d.durable+1)
	p.w.tracef("%s dies with %s, %d of %d unsynced records survive", p.n.name, d.last(), keep-d.durable, len(d.records)-d.durable)
	d.records = d.records[:keep:keep]
	if p.in != nil {
		p.in.disconnect()
	}
	for _, s := range p.streams() {
		s.disconnect()
	}
}

// streams returns a primary's streams in deterministic order.
func (p *process) streams() []*stream {
	var out []*stream
	for id := replication.ConnID(1); id <= p.connID; id++ {
		if s := p.peers[id]; s != nil {
			out = append(out, s)
		}
	}
	return out
}

// takeConfig applies a configuration received from a monitor or another node.
func (p *process) takeConfig(rec protocol.MapConfig) {
	if p.core.TakeConfig(rec, p.w.now) {
		p.w.tracef("%s applies v%d: epoch %d of %s, in sync %v", p.n.name, rec.Version, rec.Epoch, rec.Primary, rec.InSync)
	}
}

// stream is a connection from a standby to its primary. Each direction is FIFO. On disconnect, an arbitrary suffix of
// the messages is lost.
type stream struct {
	w          *simulation
	standby    *process
	primary    *process
	sid, pid   replication.ConnID // connection ID at the standby and at the primary
	up, down   pipe
	isBroken   bool
	welcomedAt time.Time

	epoch     protocol.Epoch
	next      protocol.Seq // the next record to send
	acked     protocol.Seq
	committed protocol.Seq
	confirm   uint64
}

// window is the maximum number of unacknowledged records per standby.
const window = 40

type pipe struct {
	waiting []func()
	last    time.Time // latest delivery time, which enforces FIFO order
	closed  bool
}

// send sends a message in direction dir.
func (s *stream) send(dir *pipe, from, to *process, arrive func()) {
	if dir.closed {
		return
	}
	if s.w.isCut(from.n.address, to.n.address) || s.primary.n.degradation.drops {
		s.disconnect()
		return
	}
	at := s.w.now.Add(s.w.delay())
	if at.Before(dir.last) {
		at = dir.last
	}
	dir.last = at
	dir.waiting = append(dir.waiting, arrive)
	s.w.after(at.Sub(s.w.now), func() {
		to.event(func() {
			if len(dir.waiting) > 0 {
				first := dir.waiting[0]
				dir.waiting = dir.waiting[1:]
				first()
			}
		})
	})
}

// disconnect breaks the stream. A prefix of the in-flight messages may still arrive, and the two ends notice
// independently.
func (s *stream) disconnect() {
	if s.isBroken {
		return
	}
	s.isBroken = true
	for _, dir := range []*pipe{&s.up, &s.down} {
		dir.closed = true
		if s.w.rng.IntN(3) > 0 {
			dir.waiting = dir.waiting[:s.w.rng.IntN(len(dir.waiting)+1)]
		}
	}
	late := 30 * time.Millisecond
	if s.w.chance(4) {
		late = time.Second // half-open connection
	}
	s.standby.later(s.w.upTo(late), func() { s.standby.lostPrimary(s) })
	s.primary.later(s.w.upTo(late), func() {
		if s.pid != 0 {
			delete(s.primary.peers, s.pid)
			s.primary.core.Primary().PeerGone(s.pid, s.w.now)
		}
	})
}

// dial opens a stream to the primary, retrying until it is reachable. Messages from an earlier stream may still arrive,
// and must be ignored.
func (p *process) dial(primary protocol.UUID) {
	role := p.role
	to := p.w.running(primary)
	if p.busy || to == nil || to == p || !p.w.reaches(p.n, to.n) {
		p.later(20*time.Millisecond+p.w.upTo(30*time.Millisecond), func() {
			if p.role == role && p.in == nil {
				p.dial(primary)
			}
		})
		return
	}
	p.connID++
	s := &stream{w: p.w, standby: p, primary: to, sid: p.connID}
	hello, err := p.core.Dialled(s.sid)
	if err != nil {
		return // the role is ending
	}
	p.in = s
	rec := p.core.MapConfig()
	s.send(&s.up, p, to, func() { to.hello(s, hello, rec) })
	p.later(time.Second, func() {
		if p.in == s && s.welcomedAt.IsZero() {
			s.disconnect()
		}
	})
}

func (p *process) lostPrimary(s *stream) {
	if p.in != s {
		return
	}
	p.in = nil
	role := p.role
	p.later(p.w.upTo(20*time.Millisecond), func() {
		if p.role == role && p.in == nil && p.core.Role() == protocol.RoleStandby {
			p.dial(p.core.MapConfig().Primary.UUID)
		}
	})
}

// hello delivers a handshake to the primary.
func (p *process) hello(s *stream, h replication.Hello, rec protocol.MapConfig) {
	if rec.Version > 0 {
		p.takeConfig(rec)
	}
	p.connID++
	p.handshake(s, h, p.connID)
}

// handshake passes h to the core, first verifying the standby's address if the core requires it.
func (p *process) handshake(s *stream, h replication.Hello, id replication.ConnID) {
	response := p.core.Primary().Hello(id, h, p.w.now)
	if response.AddressToVerify != "" && h.VerifiedAddress == "" {
		p.w.send(p.n.address, response.AddressToVerify, func() {
			h.VerifiedAddress = "nowhere"
			if there := p.w.listening(response.AddressToVerify); there != nil && there.me == (protocol.ReplicaIncarnation{UUID: h.UUID, Incarnation: h.Incarnation}) {
				h.VerifiedAddress = response.AddressToVerify
			}
			p.w.send(response.AddressToVerify, p.n.address, func() { p.event(func() { p.handshake(s, h, id) }) })
		})
		return
	}
	if response.Rejected != "" {
		p.w.tracef("%s rejects %s: %s %s", p.n.name, h.UUID, response.Rejected, response.Why)
		rec := p.core.MapConfig()
		s.send(&s.down, p, s.standby, func() {
			if rec.Version > 0 {
				s.standby.takeConfig(rec)
			}
			s.disconnect()
		})
		return
	}
	s.pid, s.epoch, s.next, s.acked = id, response.Epoch, response.CommonEnd+1, response.CommonEnd
	p.peers[s.pid] = s
	p.w.tracef("%s welcomes %s at %d in epoch %d (connection %d)", p.n.name, h.UUID, response.CommonEnd, response.Epoch, s.pid)
	s.send(&s.down, p, s.standby, func() { s.standby.welcomed(s, response) })
}

// welcomed truncates the journal to the prefix shared with the primary, and acknowledges that prefix.
func (p *process) welcomed(s *stream, a replication.HelloResponse) {
	err := p.core.Welcomed(s.sid, a.Epoch, a.CommonEnd)
	switch {
	case errors.Is(err, replication.ErrWouldUndo):
		p.w.check.fail(p.w, "%s: %v", p.n.name, err)
		return
	case err != nil:
		return
	}
	s.welcomedAt = p.w.now
	p.busy = true
	p.later(p.w.diskDelay(), func() {
		p.busy = false
		if int(a.CommonEnd) < len(p.dir.records) {
			p.w.tracef("%s truncates %s to %d", p.n.name, p.dir.last(), a.CommonEnd)
			p.dir.records = slices.Clone(p.dir.records[:a.CommonEnd])
			p.dir.durable = len(p.dir.records)
			p.core.TruncateTo(a.CommonEnd)
		}
		p.ack(s)
		p.next()
	})
}

func (p *process) ack(s *stream) {
	if p.core.Accepts(s.sid, s.epoch) != nil {
		return
	}
	seq := p.core.Durable()
	s.send(&s.up, p, s.primary, func() { s.primary.acked(s, seq) })
}

func (p *process) acked(s *stream, seq protocol.Seq) {
	if seq >= s.next {
		p.w.check.fail(p.w, "%s acknowledges %d before it was sent", s.standby.n.name, seq)
		return
	}
	s.acked = max(s.acked, seq)
	p.core.Primary().Acked(s.pid, s.epoch, replication.Ack{Seq: seq, Behind: int64(p.dir.last().Seq-seq) * entryBytes}, p.w.now)
}

// replicate sends each standby any new records, commit seq and read-index round.
func (p *process) replicate() {
	for _, s := range p.streams() {
		if s.epoch != p.lead.epoch {
			continue
		}
		if last := min(p.dir.last().Seq, s.next+9, s.acked+window); s.next <= last {
			records := slices.Clone(p.dir.records[s.next-1 : last])
			s.next = last + 1
			s.send(&s.down, p, s.standby, func() { s.standby.received(s, records) })
		}
		if c := p.core.Commit(); c > s.committed {
			s.committed = c
			s.send(&s.down, p, s.standby, func() { _ = s.standby.core.LearnCommit(s.sid, s.epoch, c) })
		}
		if n := p.core.Primary().LatestRound(); n > s.confirm {
			s.confirm = n
			s.send(&s.down, p, s.standby, func() { s.standby.confirm(s, n) })
		}
	}
}

func (p *process) confirm(s *stream, n uint64) {
	if p.core.Accepts(s.sid, s.epoch) == nil {
		s.send(&s.up, p, s.primary, func() { s.primary.core.Primary().Confirmed(s.pid, s.epoch, n) })
	}
}

func (p *process) received(s *stream, records []entry) {
	if p.core.Accepts(s.sid, s.epoch) != nil {
		return
	}
	p.queue = append(p.queue, batch{s, records})
	p.next()
}

// takeBatch writes and syncs the waiting records, and acknowledges them.
func (p *process) takeBatch() {
	b := p.queue[0]
	p.queue = p.queue[1:]
	// The epoch may have changed while the batch was queued.
	if p.core.Accepts(b.s.sid, b.s.epoch) != nil {
		p.next()
		return
	}
	var commit protocol.Seq
	for _, e := range b.records {
		if e.at.Seq != p.dir.last().Seq+1 || e.at.Epoch < p.dir.last().Epoch {
			p.w.check.fail(p.w, "%s: record %s comes after %s", p.n.name, e.at, p.dir.last())
			return
		}
		p.w.check.appended(p.w, p, e)
		p.dir.records = append(p.dir.records, e)
		p.core.AppendedTo(e.at, p.w.now)
		commit = max(commit, e.commit)
	}
	if p.w.faults.fault && p.w.chance(300) {
		p.w.tracef("%s reports a fault", p.n.name)
		b.s.send(&b.s.up, p, b.s.primary, func() { b.s.primary.core.Primary().Fault(b.s.pid, b.s.epoch, "disk_full", p.w.now) })
		p.later(p.w.upTo(300*time.Millisecond), b.s.disconnect)
	}
	p.sync(func() {
		_ = p.core.LearnCommit(b.s.sid, b.s.epoch, commit) // fails if the epoch has changed
		p.ack(b.s)
	})
}

// pendingRead is a linearizable read in progress. It must observe all records up to floor, which covers everything
// acknowledged or read before it started.
type pendingRead struct {
	clientRead
	floor      protocol.Seq
	round      uint64       // at the primary: the read-index round it awaits
	readSeq    protocol.Seq // the seq it reads at; a standby gets it from the primary
	origin     *stream      // the requesting standby; nil for the primary's own reads
	hasReadSeq bool         // at a standby: the primary has responded
	done       func()       // if set, called instead of serving a client read
}

// read starts a client read at this node, whatever its role.
func (p *process) read() {
	if p.w.rng.IntN(2) == 0 {
		return
	}
	switch {
	case p.core.Primary().Quiesced(): // new reads wait until the primary reopens
	case p.lead != nil && p.core.Serving():
		p.join(&pendingRead{clientRead: p.w.check.clients.read(), floor: p.w.check.readFloor(), readSeq: p.commit})
	case p.lead == nil && p.in != nil && !p.in.welcomedAt.IsZero() && p.core.Accepts(p.in.sid, p.in.epoch) == nil:
		p.requestReadIndex()
	}
}

// join makes r wait for a read-index round that has not started yet.
func (p *process) join(r *pendingRead) {
	if p.core.Primary().Alone() || p.w.skipReadIndex {
		p.confirmed(r)
		return
	}
	r.round = p.core.Primary().JoinRound(p.w.now)
	p.lead.reads = append(p.lead.reads, r)
}

// completeReads serves the reads whose round the entire maximal in-sync set has confirmed.
func (p *process) completeReads() {
	done := p.core.Primary().EndRound(p.w.now)
	if p.lead == nil || !p.core.Serving() {
		return
	}
	p.lead.reads = slices.DeleteFunc(p.lead.reads, func(r *pendingRead) bool {
		if r.round > done {
			return false
		}
		p.confirmed(r)
		return true
	})
}

func (p *process) confirmed(r *pendingRead) {
	if r.done != nil {
		r.done()
		return
	}
	if s := r.origin; s != nil {
		shows := r.readSeq
		s.send(&s.down, p, s.standby, func() { s.standby.setReadSeq(r, shows) })
		return
	}
	p.w.check.responded(p.w, p, r, r.readSeq)
}

// requestReadIndex starts a standby read by requesting the primary's commit seq.
func (p *process) requestReadIndex() {
	s, r := p.in, &pendingRead{clientRead: p.w.check.clients.read(), floor: p.w.check.readFloor()}
	p.standbyReads = append(p.standbyReads, r)
	s.send(&s.up, p, s.primary, func() {
		q := s.primary
		if q.lead != nil && q.lead.epoch == s.epoch && q.core.Serving() && !q.core.Primary().Quiesced() {
			r.origin, r.readSeq = s, q.commit
			q.join(r)
		}
	})
}

func (p *process) setReadSeq(r *pendingRead, shows protocol.Seq) {
	r.hasReadSeq, r.readSeq = true, shows
}

// serveStandbyReads serves the reads whose read index the standby has applied, even if its role or epoch has changed
// since.
func (p *process) serveStandbyReads() {
	p.standbyReads = slices.DeleteFunc(p.standbyReads, func(r *pendingRead) bool {
		if r.hasReadSeq && p.commit >= r.readSeq {
			p.w.check.responded(p.w, p, r, p.commit)
			return true
		}
		return false
	})
	if len(p.standbyReads) > 100 {
		p.standbyReads = p.standbyReads[len(p.standbyReads)-100:] // abandon the oldest reads
	}
}

// readFloor returns the lowest seq that a read starting now may observe.
func (c *checker) readFloor() protocol.Seq { return max(c.maxAcked.Seq, c.maxRead) }

// responded checks that a read observes only committed records, including everything acknowledged or read before it
// started.
func (c *checker) responded(w *simulation, p *process, r *pendingRead, shows protocol.Seq) {
	c.reads++
	r.respond(p.dir, shows)
	if shows < r.floor {
		c.fail(w, "%s serves a read at %d, but %d was acknowledged or read before it started", p.n.name, shows, r.floor)
	}
	if int(shows) > len(c.history) {
		c.fail(w, "%s serves a read at %d, but only %d are committed", p.n.name, shows, len(c.history))
	}
	c.maxRead = max(c.maxRead, shows)
}
