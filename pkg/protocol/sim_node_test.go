package protocol_test

import (
	"errors"
	"fmt"
	"slices"
	"time"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/replication"
)

// process is one boot of a node: a simplified version of the code around the core.
type process struct {
	w      *simulation
	n      *node
	dir    *directory
	me     protocol.ReplicaIncarnation
	core   *replication.Replica
	dead   bool
	frozen time.Time // it does nothing until then

	effects []replication.Effect
	working bool
	role    int  // rises when a role ends
	busy    bool // the disk is being written
	commit  protocol.Seq

	lead         *primaryState
	peers        map[replication.ConnID]*stream // of a primary
	in           *stream                        // of a standby
	queue        []batch                        // received and not written yet
	connID       replication.ConnID
	standbyReads []*pendingRead // reads at a standby

	knows    map[string]protocol.UUID // the other nodes' directories, from the registry
	stopping bool                     // it hands over its roles, then exits
	// reachFailures counts its questions on new connections, since the last answer.
	reachFailures  map[string]int
	quiescing      quiescing
	heartbeatConns [3]*heartbeatConn // by the monitor's number
	level          protocol.FeatureLevel
}

// primaryState is the state of a primary.
type primaryState struct {
	epoch protocol.Epoch
	queue int // writes that wait for the disk
	wait  []entry
	reads []*pendingRead

	requests  []queuedRequest    // requests that wait for the disk
	evaluated []evaluatedRequest // evaluated requests that wait for the commit
}

// batch is a number of records that arrived together on a stream.
type batch struct {
	s       *stream
	records []entry
}

func (w *simulation) startProcess(n *node) {
	if n.process != nil && !n.process.dead {
		return // an operator has started it meanwhile
	}
	if n.dir == nil {
		n.directories++
		n.dir = &directory{uuid: protocol.UUID(fmt.Sprintf("%s%d", n.name, n.directories))}
	}
	n.dir.incarnations++
	p := &process{
		w: w, n: n, dir: n.dir, peers: map[replication.ConnID]*stream{},
		me: protocol.ReplicaIncarnation{UUID: n.dir.uuid, Incarnation: protocol.Incarnation{Count: n.dir.incarnations, Nonce: fmt.Sprintf("x%d", w.rng.Uint32())}},
	}
	n.dir.durable = len(n.dir.records)
	p.core = replication.New(simConfig(), 0, p.me, n.dir.saved())
	p.level = w.installedLevel()
	p.commit = p.core.Commit()
	n.process = p
	w.tracef("%s starts as %s with %s, accepted %d, commit %d", n.name, p.me, n.dir.last(), n.dir.accepted, p.commit)
	alive := func(do func()) func() bool {
		return func() bool {
			p.event(do)
			return !p.dead
		}
	}
	w.every(10*time.Millisecond, alive(p.tick))
	w.every(100*time.Millisecond, alive(p.heartbeat))
	w.every(15*time.Millisecond, alive(p.client))
	w.every(10*time.Millisecond, alive(p.read))
	p.event(p.heartbeat)
}

func simConfig() replication.Limits {
	c := replication.DefaultLimits()
	c.MaxBackoff = 4 * time.Second // so that standbys can return before the end of the run
	c.EnterBytes = 8 * entryBytes
	c.OverlapDelay, c.MaxRounds = 0, 2 // so that reads both overlap and queue
	return c
}

const entryBytes = 100

// event runs do when the process is not frozen, and then everything that do has made
// possible.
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

// later schedules an event of the process.
func (p *process) later(d time.Duration, do func()) { p.w.after(d, func() { p.event(do) }) }

// advance carries out what an event has made possible.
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

// work carries out the core's effects in order. The process may die between any two of
// them.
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

// do carries out one effect. It returns false if it must be tried again.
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
		p.w.tracef("%s begins its leadership of epoch %d after %s", p.n.name, e.Epoch, p.dir.last())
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

// endRole ends the work of a role, when none of its writes is under way.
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

// append appends records at a primary. They are sent to the standbys before the sync
// completes.
func (p *process) append(n int, start protocol.ReplicaIncarnation) {
	for range n {
		p.appendOne(start, 0, false)
	}
	p.evaluateRequests()
	p.sync(nil)
}

// appendOne appends a record that answers a request; 0 means one without an id.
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

// sync syncs the journal. Records that are written meanwhile wait for the next sync.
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

func (w *simulation) diskDelay() time.Duration {
	if w.faults.slowDisk && w.chance(60) {
		return w.upTo(700 * time.Millisecond)
	}
	return 50*time.Microsecond + w.upTo(2*time.Millisecond)
}

// next handles what has waited for the disk.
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

// client sends some writes, if the node serves.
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

// die ends the process. What was not synced may be lost.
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

// streams returns a primary's streams in a fixed order.
func (p *process) streams() []*stream {
	var out []*stream
	for id := replication.ConnID(1); id <= p.connID; id++ {
		if s := p.peers[id]; s != nil {
			out = append(out, s)
		}
	}
	return out
}

// takeConfig handles a configuration from a monitor or another node.
func (p *process) takeConfig(rec protocol.MapConfig) {
	if p.core.TakeConfig(rec, p.w.now) {
		p.w.tracef("%s takes v%d: epoch %d of %s, in sync %v", p.n.name, rec.Version, rec.Epoch, rec.Primary, rec.InSync)
	}
}

// stream is a connection from a standby to its primary. Each direction keeps its order.
// When it breaks, all messages after some point are lost.
type stream struct {
	w          *simulation
	standby    *process
	primary    *process
	sid, pid   replication.ConnID // its number at each end
	up, down   pipe
	isBroken   bool
	welcomedAt time.Time

	epoch     protocol.Epoch
	next      protocol.Seq // the next record to send
	acked     protocol.Seq
	committed protocol.Seq
	confirm   uint64
}

// window is how many unacknowledged records a standby may have.
const window = 40

type pipe struct {
	waiting []func()
	last    time.Time // messages do not overtake earlier ones
	closed  bool
}

// send sends a message in one direction of a stream.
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

// disconnect breaks a stream. Messages under way may still arrive up to some point, and
// each end notices the break at another time.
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
		late = time.Second // half open
	}
	s.standby.later(s.w.upTo(late), func() { s.standby.lostPrimary(s) })
	s.primary.later(s.w.upTo(late), func() {
		if s.pid != 0 {
			delete(s.primary.peers, s.pid)
			s.primary.core.Primary().PeerGone(s.pid, s.w.now)
		}
	})
}

// dial opens a stream to the primary, if a process listens there. Messages of an
// earlier stream may still arrive; they must have no effect.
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

// handshake passes a handshake to the core. If the core needs to know whether the
// standby answers at an address, that is checked first.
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
		p.w.tracef("%s refuses %s: %s %s", p.n.name, h.UUID, response.Rejected, response.Why)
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

// welcomed cuts the journal to where it equals the primary's, and acknowledges that.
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
			p.w.tracef("%s cuts %s to %d", p.n.name, p.dir.last(), a.CommonEnd)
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

// replicate sends each standby what is new for it: records, the commit seq, the newest
// confirm.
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
	// The epoch may have changed while the records waited.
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
		p.w.tracef("%s has trouble", p.n.name)
		b.s.send(&b.s.up, p, b.s.primary, func() { b.s.primary.core.Primary().Fault(b.s.pid, b.s.epoch, "disk_full", p.w.now) })
		p.later(p.w.upTo(300*time.Millisecond), b.s.disconnect)
	}
	p.sync(func() {
		_ = p.core.LearnCommit(b.s.sid, b.s.epoch, commit) // refused in another epoch
		p.ack(b.s)
	})
}

// pendingRead is a linearizable read under way. Its answer must include all records up
// to floor: those that were acknowledged or returned by another read before it began.
type pendingRead struct {
	clientRead
	floor      protocol.Seq
	round      uint64       // the confirm round that it waits for; at the primary
	readSeq    protocol.Seq // the state that it returns; at a standby, the primary's answer
	origin     *stream      // the standby that asked; nil for the primary's own reads
	hasReadSeq bool         // at a standby: the primary has answered
	done       func()       // set if something else than a client's read waits for the confirm round
}

// read begins a client's read at this node, in any role.
func (p *process) read() {
	if p.w.rng.IntN(2) == 0 {
		return
	}
	switch {
	case p.core.Primary().Quiesced(): // new reads wait for the end of the seal
	case p.lead != nil && p.core.Serving():
		p.join(&pendingRead{clientRead: p.w.check.clients.read(), floor: p.w.check.readFloor(), readSeq: p.commit})
	case p.lead == nil && p.in != nil && !p.in.welcomedAt.IsZero() && p.core.Accepts(p.in.sid, p.in.epoch) == nil:
		p.requestReadIndex()
	}
}

// join makes a read wait for a confirm round that begins from now on.
func (p *process) join(r *pendingRead) {
	if p.core.Primary().Alone() || p.w.skipReadIndex {
		p.confirmed(r)
		return
	}
	r.round = p.core.Primary().JoinRound(p.w.now)
	p.lead.reads = append(p.lead.reads, r)
}

// completeReads answers the reads whose round the whole view has confirmed.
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

// requestReadIndex requests the commit seq from the primary.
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

// serveStandbyReads answers a standby's reads when it has applied what the primary named. Its
// role or epoch may have changed since.
func (p *process) serveStandbyReads() {
	p.standbyReads = slices.DeleteFunc(p.standbyReads, func(r *pendingRead) bool {
		if r.hasReadSeq && p.commit >= r.readSeq {
			p.w.check.responded(p.w, p, r, p.commit)
			return true
		}
		return false
	})
	if len(p.standbyReads) > 100 {
		p.standbyReads = p.standbyReads[len(p.standbyReads)-100:] // old reads are given up
	}
}

// readFloor returns the least seq that a read which begins now may return.
func (c *checker) readFloor() protocol.Seq { return max(c.maxAcked.Seq, c.maxRead) }

// responded checks a read: it includes everything that was acknowledged or returned
// before it began, and only committed records.
func (c *checker) responded(w *simulation, p *process, r *pendingRead, shows protocol.Seq) {
	c.reads++
	r.respond(p.dir, shows)
	if shows < r.floor {
		c.fail(w, "%s answers a read with %d, and %d had been acknowledged or shown before it began", p.n.name, shows, r.floor)
	}
	if int(shows) > len(c.history) {
		c.fail(w, "%s answers a read with %d, and %d are committed", p.n.name, shows, len(c.history))
	}
	c.maxRead = max(c.maxRead, shows)
}
