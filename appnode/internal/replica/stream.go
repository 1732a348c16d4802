package replica

import (
	"bufio"
	"fmt"
	"net"
	"net/http"
	"sync"
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/replication"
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

func (s *streams) trouble(c *peerConn, epoch protocol.Epoch, text string) {
	s.opts.Log.Warn().Str("standby", s.opts.NameOf(c.uuid)).Str("trouble", text).Msg("standby cannot hold records")
	core := s.core.lock()
	defer core.unlock()
	before := core.Commit()
	core.Primary().Trouble(c.id, epoch, text, time.Now())
	s.progressed(core, before)
}

func (s *streams) confirmed(c *peerConn, epoch protocol.Epoch, number uint64) {
	core := s.core.lock()
	defer core.unlock()
	c.confirmed = max(c.confirmed, number)
	core.Primary().Confirmed(c.id, epoch, number, time.Now())
	s.progressed(core, core.Commit())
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
