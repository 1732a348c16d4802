package replication

import (
	"cmp"
	"errors"
	"maps"
	"slices"

	"understudy.example/pkg/protocol"
)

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
