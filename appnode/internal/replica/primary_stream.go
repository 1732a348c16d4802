package replica

import (
	"bufio"
	"context"
	"crypto/rand"
	"fmt"
	"net"
	"net/http"
	"slices"
	"sync"
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/replication"
	"understudy.example/pkg/store"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/frame"
	"understudy.example/pkg/transport/wire"
)

// Bounds of a stream's waits.
const (
	helloTimeout = 2 * time.Second
	// silence is how long either side of a stream stays quiet at most; confirms come ten
	// times a second.
	silence = 2 * time.Second
	// sendTimeout bounds one write to a standby. It is longer than the time after which an
	// in-sync standby is removed.
	sendTimeout = 2 * time.Second
)

// askTimeout bounds the question which boot runs at an address.
const askTimeout = 500 * time.Millisecond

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

// peerConn is the primary's end of one standby's stream.
type peerConn struct {
	id    replication.ConnID
	epoch protocol.Epoch
	uuid  protocol.UUID
	conn  net.Conn
	wake  wake.Bell     // there is something to send
	done  chan struct{} // closed with the connection
	once  sync.Once
	pace  pace
	// commitDue wakes the sender for a commit seq that no other frame has taken along. It has no
	// goroutine or function of its own, so nothing of it outlives the sender.
	commitDue *time.Timer

	// The lock of the core guards the fields below.
	next      protocol.Seq // the next record to send
	acked     protocol.Seq // durable at the standby
	committed protocol.Seq // passed on
	confirm   uint64       // newest number sent
	sent      []sentRun    // not acknowledged
	inFlight  int64        // bytes of them
	refusal   []byte       // the last frame to send, then close
	snapshot  bool         // the standby was sent away to fetch one
	chained   bool         // another standby sends it the records

	wasChained  bool   // chained is or was set: an acknowledgement may be for records from elsewhere
	confirmed   uint64 // newest number answered
	loneCommits int    // commit frames since the last records or confirm; a standby does not answer them
	commitWaits bool   // commitDue runs for a commit seq that is not passed on yet
	sending     bool   // the sender writes
	pushing     bool   // another goroutine writes
	senderWaits bool   // the sender was woken during that write
}

// sentRun is a run of records on its way to a standby.
type sentRun struct {
	last  protocol.Seq
	bytes int64
}

func (c *peerConn) close() {
	c.once.Do(func() {
		close(c.done)
		_ = c.conn.Close() // it is given up either way
	})
}

// deposed ends the stream with a newer map record.
func (c *peerConn) deposed(_ *locked, rec protocol.MapConfig) {
	c.refusal = encodeJSON(frameRefuse, rec.Epoch, refuseMessage{
		V: wire.Format, Code: problem.NotPrimary, Detail: "this node is not the primary any more", Record: &rec,
	})
	c.wake.Ring()
}

// pace is how fast a standby must be to keep its stream.
type pace struct {
	silence, send time.Duration // the longest read, and the longest write
	frameBytes    int           // bounds the records of one frame, except for the first
}

// paceOf returns the pace of a standby. The link may be slow if a follower is at either end. A standby
// keeps only whole frames, so it advances further there with small ones.
func paceOf(rec protocol.MapConfig, u protocol.UUID) pace {
	if rec.IsFollower(u) || rec.IsFollower(rec.Primary.UUID) {
		return pace{protocol.FollowerSilence, protocol.FollowerSilence, 64 << 10}
	}
	return pace{silence, sendTimeout, sendBytes}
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

// serve runs a standby's stream until its connection ends.
func (s *streams) serve(w http.ResponseWriter, req *http.Request) {
	conn, in, err := frame.AcceptSized(w, req, StreamProtocol, 0) // a standby sends short frames
	if err != nil {
		s.opts.Log.Warn().Err(err).Msg("stream not opened")
		return
	}
	defer conn.Close()
	_ = conn.SetDeadline(time.Now().Add(helloTimeout)) // a dead connection shows at the read
	h, payload, err := frame.Read(in, nil)
	if err != nil {
		return
	}
	hello, err := s.opts.parseHello(h, payload)
	if err != nil {
		s.opts.Log.Warn().Err(err).Str("standby", hello.Name).Msg("standby refused")
		_, _ = conn.Write(encodeJSON(frameRefuse, 0, refuseMessage{V: wire.Format, Code: problem.CodeOf(err), Detail: err.Error()}))
		return
	}
	if hello.Record != nil {
		s.core.assign(*hello.Record)
	}
	c, answer := s.shakeHands(req.Context(), conn, h.Epoch, hello)
	if c == nil {
		_, _ = conn.Write(answer)
		return
	}
	defer s.forget(c)
	if _, err := conn.Write(answer); err != nil {
		return
	}
	s.opts.Log.Info().Str("standby", hello.Name).Uint64("from", uint64(c.next)).Msg("standby connected")
	var sender sync.WaitGroup
	sender.Go(func() { s.send(c) })
	err = s.receive(c, in)
	c.close()
	sender.Wait()
	s.opts.Log.Info().Err(err).Str("standby", hello.Name).Msg("standby disconnected")
}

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

// receive takes a standby's acknowledgements until the connection ends.
func (s *streams) receive(c *peerConn, in *bufio.Reader) error {
	buf := make([]byte, 0, 4096)
	for {
		if err := c.conn.SetReadDeadline(time.Now().Add(c.pace.silence)); err != nil {
			return err
		}
		h, payload, err := frame.Read(in, buf)
		if err != nil {
			return err
		}
		if err := s.takeFrame(c, h, payload); err != nil {
			return err
		}
	}
}

func (s *streams) takeFrame(c *peerConn, h frame.Header, payload []byte) error {
	switch h.Type {
	case frameTrouble:
		s.trouble(c, h.Epoch, string(payload))
		return nil
	case frameRefuse:
		return s.core.refused(h, payload)
	}
	n, err := frame.Number(payload)
	if err != nil {
		return err
	}
	switch h.Type {
	case frameAck:
		return s.acked(c, h.Epoch, protocol.Seq(n))
	case frameConfirmed:
		s.confirmed(c, h.Epoch, n)
	case frameFrom:
		return s.sendFrom(c, protocol.Seq(n))
	default:
		return fmt.Errorf("a standby sent a frame of type %d", h.Type)
	}
	return nil
}

func (s *streams) acked(c *peerConn, epoch protocol.Epoch, seq protocol.Seq) error {
	now := time.Now()
	core := s.core.lock()
	defer core.unlock()
	if last := core.Last(); seq > last.Seq {
		return fmt.Errorf("standby acknowledged %d, and the last one is %s", seq, last)
	}
	c.next = max(c.next, seq+1) // it has them along the chain, or from before it asked for them again
	c.acked = max(c.acked, seq)
	bytes := int64(0)
	for len(c.sent) > 0 && c.sent[0].last <= seq {
		bytes += c.sent[0].bytes
		c.inFlight -= c.sent[0].bytes
		c.sent = c.sent[1:]
	}
	if s.epoch != c.epoch {
		return nil
	}
	before := core.Commit()
	behind := s.recent.behind(seq, core.Last().Seq, s.opts.Config.EnterBytes+1)
	core.Primary().Acked(c.id, epoch, replication.Ack{Seq: seq, Bytes: bytes, Behind: behind}, now)
	s.progressed(core, before)
	if c.next <= core.Last().Seq {
		c.wake.Ring() // the window may have opened
	}
	return nil
}

func (s *streams) confirmed(c *peerConn, epoch protocol.Epoch, number uint64) {
	core := s.core.lock()
	defer core.unlock()
	c.confirmed = max(c.confirmed, number)
	core.Primary().Confirmed(c.id, epoch, number, time.Now())
	s.progressed(core, core.Commit())
}

func (s *streams) trouble(c *peerConn, epoch protocol.Epoch, text string) {
	s.opts.Log.Warn().Str("standby", s.opts.NameOf(c.uuid)).Str("trouble", text).Msg("standby cannot hold records")
	core := s.core.lock()
	defer core.unlock()
	before := core.Commit()
	core.Primary().Trouble(c.id, epoch, text, time.Now())
	s.progressed(core, before)
}

// sendFrom has the primary send records from a seq on, or leave that to another standby.
func (s *streams) sendFrom(c *peerConn, from protocol.Seq) error {
	core := s.core.lock()
	defer core.unlock()
	c.chained, c.wasChained = from == 0, true
	if s.epoch != c.epoch || c.chained {
		return nil
	}
	if last := core.Last(); from > last.Seq+1 {
		return fmt.Errorf("standby wants records from %d on, and the last one is %s", from, last)
	}
	// More may have arrived there since it asked.
	c.next, c.sent, c.inFlight = max(from, c.acked+1), nil, 0
	c.wake.Ring()
	return nil
}

const (
	// holdFor is how long after a snapshot was sent the journal is kept for the standby to
	// install it and to connect.
	holdFor = time.Minute
	// resumeFor is how long after a break the transfer of a snapshot can go on.
	resumeFor = 10 * time.Minute
)

// hold keeps the journal behind seq for a standby that is sent a snapshot. Until that standby
// connects again, it also keeps the state of the snapshot, so that a transfer can go on after a break.
// There is one such state for each standby at most.
type hold struct {
	seq     protocol.Seq
	id      string // names the transfer
	standby protocol.UUID

	// The lock of the core guards the fields below.
	state   *store.View // nil: the transfer cannot go on
	senders int         // the connection before a break may still be open
	end     time.Time   // counts only without senders
}

// beginTransfer keeps the journal behind seq. The caller calls sent when the sending has ended. state
// is nil for a standby that cannot resume.
func (s *streams) beginTransfer(seq protocol.Seq, standby protocol.UUID, state *store.View) *hold {
	h := &hold{seq: seq, id: rand.Text(), standby: standby, senders: 1}
	core := s.core.lock()
	defer core.unlock()
	s.endTransfers(core, standby)
	if core.MapConfig().WantsCopy(standby) {
		h.state = state
	}
	s.holds = append(s.holds, h)
	return h
}

// resumeTransfer is beginTransfer after a break. It returns nil if the state is not kept any more.
func (s *streams) resumeTransfer(id string) (*hold, *store.View) {
	core := s.core.lock()
	defer core.unlock()
	for _, h := range s.holds {
		if h.id == id && h.state != nil {
			h.senders++
			return h, h.state
		}
	}
	return nil, nil
}

// sent notes that the sending has ended. Even without an error, the last bytes may not have arrived.
func (s *streams) sent(h *hold) {
	core := s.core.lock()
	defer core.unlock()
	h.senders--
	if h.end = time.Now().Add(holdFor); h.state != nil {
		h.end = time.Now().Add(resumeFor)
	}
}

// endTransfers drops the state that is kept for a standby.
func (s *streams) endTransfers(_ *locked, standby protocol.UUID) {
	for _, h := range s.holds {
		if h.standby == standby && h.state != nil {
			h.state, h.end = nil, time.Now().Add(holdFor)
		}
	}
}

// forgetHolds forgets standbys that have not come.
func (s *streams) forgetHolds(now time.Time) {
	core := s.core.lock()
	defer core.unlock()
	s.holds = slices.DeleteFunc(s.holds, func(h *hold) bool { return h.senders == 0 && !now.Before(h.end) })
}

// needed returns the records that standbys need next.
func (s *streams) needed(now time.Time) []protocol.Seq {
	s.forgetHolds(now)
	core := s.core.lock()
	defer core.unlock()
	var all []protocol.Seq
	for _, h := range s.holds {
		all = append(all, h.seq+1)
	}
	for _, c := range s.conns {
		if !c.snapshot {
			all = append(all, c.acked+1)
		}
	}
	return all
}
