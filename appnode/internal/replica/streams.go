package replica

import (
	"context"
	"fmt"
	"net"
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/replication"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/wire"
)

// streams is the primary's ends of the streams to its standbys, and what is kept for
// standbys. The lock of the core guards its fields from conns on.
type streams struct {
	opts    *Options
	core    *core
	records *records
	// progressed is called after a standby has acknowledged records, answered a confirm or gone. before
	// is the commit seq before that.
	progressed func(core *locked, before protocol.Seq)

	conns  map[replication.ConnID]*peerConn
	epoch  protocol.Epoch // that this replica leads; 0: it is not primary
	recent recent         // records of this epoch
	holds  []*hold        // journal kept for standbys that were sent a snapshot
	// unread is the newest seq from which the disk could not read the journal.
	unread protocol.Seq
}

// begin has the streams send the records of a new epoch.
func (s *streams) begin(_ *locked, epoch protocol.Epoch) { s.epoch, s.recent = epoch, recent{} }

// end ends all streams: each sends the newest map record first.
func (s *streams) end(core *locked, rec protocol.MapConfig) {
	s.epoch, s.recent = 0, recent{}
	for _, c := range s.conns {
		c.deposed(core, rec)
	}
	for _, h := range s.holds {
		s.endTransfers(core, h.standby)
	}
}

// close closes all connections.
func (s *streams) close(_ *locked) {
	for id, c := range s.conns {
		c.close()
		delete(s.conns, id)
	}
}

// add keeps new records for the standbys. The caller must call push afterwards.
func (s *streams) add(_ *locked, c chunk) { s.recent.add(c) }

// ring wakes all senders.
func (s *streams) ring(_ *locked) {
	for _, c := range s.conns {
		c.wake.Ring()
	}
}

// drop closes a connection at the core's request.
func (s *streams) drop(id replication.ConnID) {
	core := s.core.lock()
	c := s.conns[id]
	delete(s.conns, id)
	core.unlock()
	if c != nil {
		c.close()
	}
}

// forget ends a stream whose connection has ended.
func (s *streams) forget(c *peerConn) {
	c.close()
	core := s.core.lock()
	defer core.unlock()
	delete(s.conns, c.id)
	before := core.Commit()
	core.Primary().PeerGone(c.id, time.Now())
	s.progressed(core, before)
}

// askTimeout bounds the question which boot runs at an address.
const askTimeout = 500 * time.Millisecond

// shakeHands has the core judge a standby's hello. It returns the connection, nil if the
// standby was refused, and the answer to send. Where the core needs to know whether the
// standby runs at an address, that address is asked.
func (s *streams) shakeHands(ctx context.Context, conn net.Conn, epoch protocol.Epoch, m helloMessage) (*peerConn, []byte) {
	h := replication.Hello{UUID: m.UUID, Boot: m.Boot, Epoch: epoch, Last: m.Last, Boundaries: m.Boundaries}
	core := s.core.lock()
	id := core.newConn()
	core.unlock()
	c, answer, ask := s.welcome(conn, id, h, m)
	if ask == "" {
		return c, answer
	}
	ctx, cancel := context.WithTimeout(ctx, askTimeout)
	defer cancel()
	boot, err := s.opts.BootAt(ctx, ask)
	if err != nil || boot != (protocol.ReplicaBoot{UUID: m.UUID, Boot: m.Boot}) {
		s.opts.Log.Warn().Err(err).Str("standby", m.Name).Stringer("boot", m.Boot).Str("address", ask).Msg("standby refused: another copy of its data directory is in sync")
		return nil, answer
	}
	h.Found = ask
	c, answer, _ = s.welcome(conn, id, h, m)
	return c, answer
}

// welcome has the core judge a hello. If ask is set, the standby is refused unless it runs
// at that address.
func (s *streams) welcome(conn net.Conn, id replication.ConnID, h replication.Hello, m helloMessage) (c *peerConn, message []byte, ask string) {
	core := s.core.lock()
	defer core.unlock()
	rec := core.MapConfig()
	answer := replication.HelloAnswer{Refused: problem.NotPrimary}
	if !core.closed {
		answer = core.Primary().Hello(id, h, time.Now())
	}
	if answer.Refused != "" {
		text := answer.Why
		if text == "" {
			text = fmt.Sprintf("%s accepted epoch %d and %s is in epoch %d as %s", m.Name, h.Epoch, s.opts.Name, core.Accepted(), core.State())
		}
		return nil, encodeJSON(frameRefuse, core.Accepted(), refuseMessage{
			V: wire.Format, Code: answer.Refused, Detail: text, Record: &rec,
		}), answer.Ask
	}
	c = &peerConn{
		id: id, epoch: answer.Epoch, uuid: m.UUID, conn: conn, pace: paceOf(rec, m.UUID),
		wake: wake.NewBell(), done: make(chan struct{}), next: answer.Part + 1, acked: answer.Part,
		commitDue: time.NewTimer(commitDelay),
		sending:   true, // nothing may be pushed before the welcome is written
	}
	c.snapshot = s.needsSnapshot(core, answer.Part)
	s.conns[id] = c
	s.endTransfers(core, m.UUID)
	c.wake.Ring() // the commit seq, and the confirm in flight
	s.core.wake.Ring()
	return c, encodeJSON(frameWelcome, answer.Epoch, welcomeMessage{V: wire.Format, Part: answer.Part, Snapshot: c.snapshot}), ""
}

// needsSnapshot tells whether the journal does not lead on from part: it begins later, or the disk
// cannot read it from there, and a snapshot would be ahead of that.
func (s *streams) needsSnapshot(_ *locked, part protocol.Seq) bool {
	return part+1 < s.opts.Journal.First() || part < s.unread && part < s.records.applied.Position().Seq
}
