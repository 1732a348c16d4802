package replica

import (
	"bufio"
	"context"
	"crypto/rand"
	"encoding/json"
	"fmt"
	"net"
	"net/http"
	"slices"
	"sync"
	"time"

	"github.com/rs/zerolog"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/replication"
	"understudy.example/pkg/store"
	"understudy.example/pkg/sys/logs"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/frame"
	"understudy.example/pkg/transport/wire"
)

// Bounds of a stream's waits.
const (
	// helloTimeout bounds the handshake of a stream at the primary.
	helloTimeout = 2 * time.Second
	// incarnationQueryTimeout bounds the question which boot runs at an address.
	incarnationQueryTimeout = 500 * time.Millisecond
	// streamIdleTimeout is how long either side of a stream waits for a frame. Even a resting primary sends a confirm
	// each second. A passive follower gets fewer, and its stream has a longer timeout: see [linkLimitsOf].
	streamIdleTimeout = 2 * time.Second
	// sendTimeout bounds one write to a stream. It is longer than the time after which a standby is removed from the
	// in-sync set.
	sendTimeout = 2 * time.Second
)

// streams is the primary's side of the streams to its standbys.
//
// A standby opens its stream with an HTTP request that is upgraded (wire.go has the frames). The handler of that
// request, serve, answers the hello and then reads the standby's frames. It reports each to the state machine, and
// publishes what has become committed. A second goroutine sends to the standby: see primary_send.go.
type streams struct {
	opts    *Options
	core    *core
	records *records
	// onProgress is called after each event of a standby that may have committed records or completed a confirm
	// round. The commit seq was at before when the event began.
	onProgress func(core *lockedCore, before protocol.Seq)
	// onHello is called when a standby was accepted, whose limits may be new.
	onHello func(*lockedCore)

	// The core's lock guards the fields below.
	conns      map[replication.ConnID]*standbyConn
	epoch      protocol.Epoch // the epoch of which this replica is the primary, or 0
	recent     recentRecords  // the newest records of that epoch
	retentions []*retention
	// unreadableFrom is the highest seq at which a read of the journal has failed, or 0.
	unreadableFrom protocol.Seq
	// asyncLastSeen has when each follower last answered in that epoch. It outlasts their connections.
	asyncLastSeen map[protocol.UUID]time.Time
}

// standbyConn is the primary's end of one standby's stream.
type standbyConn struct {
	id     replication.ConnID
	epoch  protocol.Epoch
	uuid   protocol.UUID
	conn   net.Conn
	wake   wake.Notifier // wakes the sender
	done   chan struct{} // closed with the connection
	once   sync.Once
	limits linkLimits
	// commitTimer wakes the sender for a commit seq that no other frame has taken along. It runs no function, so
	// nothing of it outlives the sender.
	commitTimer *time.Timer

	// The core's lock guards all fields below. These say what was sent and answered.
	next            protocol.Seq // the next record to send
	acked           protocol.Seq // the standby has the records up to here on disk
	unacked         []inflightRange
	unackedBytes    int64
	window          int64 // no further records are sent once unackedBytes has reached it
	sentCommit      protocol.Seq
	sentConfirm     uint64
	nextConfirmAt   time.Time // until then, confirms that no round waits for are left out
	ackedConfirm    uint64
	trailingCommits int  // commit frames since the last records or confirm; a standby does not answer them
	commitScheduled bool // commitTimer runs for a commit seq that is not sent yet

	// These say what is to be sent.
	rejection     []byte // if set, the last frame before the connection is closed
	needsSnapshot bool   // nothing is sent: the standby fetches a snapshot, and connects again
	chained       bool   // another standby sends the records, and the primary only announces them
	wasChained    bool   // chained is or was set, so an acknowledgement may be for records from elsewhere

	// These say which goroutine writes to the connection.
	sending       bool // the sender does
	pushing       bool // a caller of push does
	senderWaiting bool // the sender was woken during a push, and must be woken again after it
}

// inflightRange is a run of records that a standby has not acknowledged yet.
type inflightRange struct {
	last  protocol.Seq
	bytes int64
}

// close closes the connection, which ends its reader and its sender. It may be called several times.
func (c *standbyConn) close() {
	c.once.Do(func() {
		close(c.done)
		_ = c.conn.Close()
	})
}

// reject has the sender end the stream. The last frame carries config, from which the standby learns its next
// primary.
func (c *standbyConn) reject(_ *lockedCore, config protocol.MapConfig) {
	c.rejection = encodeJSON(frameReject, config.Epoch, rejectMessage{
		V: wire.Format, Code: problem.NotPrimary, Detail: "this node is no longer the primary", Config: &config,
	})
	c.wake.Notify()
}

// linkLimits says how fast a standby must be to keep its stream.
type linkLimits struct {
	readTimeout  time.Duration
	writeTimeout time.Duration
	frameBytes   int // bounds the records of one frame, unless the first ones alone are larger
	// confirmInterval is the least time between two confirms that no round waits for.
	confirmInterval time.Duration
}

// linkLimitsOf returns the limits for the standby u. If a follower is at either end, the link may be slow. It then
// gets more time, and smaller frames, because a break loses the incomplete frame. With more time it needs fewer confirms.
func linkLimitsOf(config protocol.MapConfig, u protocol.UUID) linkLimits {
	if config.IsAsync(u) || config.IsAsync(config.Primary.UUID) {
		return linkLimits{protocol.AsyncStandbyTimeout, protocol.AsyncStandbyTimeout, 64 << 10, protocol.AsyncHeartbeatInterval}
	}
	return linkLimits{streamIdleTimeout, sendTimeout, maxFrameBytes, 0}
}

// begin prepares the streams for a new epoch.
func (s *streams) begin(_ *lockedCore, epoch protocol.Epoch) {
	s.epoch, s.asyncLastSeen = epoch, map[protocol.UUID]time.Time{}
	s.recent.clear()
}

// end ends all streams and transfers of snapshots when the role ends. Each standby is sent config first.
func (s *streams) end(core *lockedCore, config protocol.MapConfig) {
	s.epoch, s.asyncLastSeen = 0, nil
	s.recent.clear()
	for _, c := range s.conns {
		c.reject(core, config)
	}
	for _, r := range s.retentions {
		s.endTransfers(core, r.standby)
	}
}

// close closes all connections.
func (s *streams) close(_ *lockedCore) {
	for id, c := range s.conns {
		c.close()
		delete(s.conns, id)
	}
}

// drop closes a connection that the state machine has given up.
func (s *streams) drop(id replication.ConnID) {
	core := s.core.lock()
	c := s.conns[id]
	delete(s.conns, id)
	core.unlock()
	if c != nil {
		c.close()
	}
}

// sampled starts a log line that another process can trigger at will. Each map has its own limit.
func (o *Options) sampled(level zerolog.Level) *zerolog.Event {
	return o.Log.WithLevel(level).Func(logs.Sampled("map_id", uint64(o.Map)))
}

// serve runs a standby's stream until its connection ends.
func (s *streams) serve(w http.ResponseWriter, req *http.Request) {
	conn, in, err := frame.AcceptSized(w, req, StreamProtocol, 0) // A standby's frames are short.
	if frame.IsRejection(err) {
		s.opts.sampled(zerolog.WarnLevel).Err(err).Msg("failed to open stream")
	}
	if err != nil {
		return
	}
	defer conn.Close()
	_ = conn.SetDeadline(time.Now().Add(helloTimeout)) // On a dead connection the read fails too.
	h, payload, err := frame.Read(in, nil)
	if err != nil {
		return
	}
	hello, err := s.opts.parseHello(h, payload)
	if err != nil {
		s.opts.sampled(zerolog.WarnLevel).Err(err).Str("standby", hello.Name).Msg("rejected standby")
		rejection := rejectMessage{V: wire.Format, Code: problem.CodeOf(err), Detail: err.Error()}
		_, _ = conn.Write(encodeJSON(frameReject, 0, rejection))
		return
	}
	if hello.Config != nil {
		s.core.assign(*hello.Config)
	}
	c, response := s.handshake(req.Context(), conn, h.Epoch, hello)
	if c == nil {
		_, _ = conn.Write(response)
		return
	}
	defer s.remove(c)
	if _, err := conn.Write(response); err != nil {
		return
	}
	s.opts.sampled(zerolog.InfoLevel).Str("standby", hello.Name).Uint64("from", uint64(c.next)).
		Msg("standby connected")
	var sender sync.WaitGroup
	sender.Go(func() { s.runSender(c) })
	err = s.readFrames(c, in)
	c.close()
	sender.Wait()
	s.opts.sampled(zerolog.InfoLevel).Err(err).Str("standby", hello.Name).Msg("standby disconnected")
}

// handshake answers a standby's hello. It returns the connection, or nil if the standby is refused, and the frame to
// send.
//
// A copy of a data directory has the same uuid as the original. If the state machine cannot tell which of them is
// calling, it names the address of the replica in sync. The standby is accepted only if its boot answers there
// (pkg/protocol/DESIGN.md, section 7).
func (s *streams) handshake(
	ctx context.Context, conn net.Conn, epoch protocol.Epoch, m helloMessage,
) (*standbyConn, []byte) {
	h := replication.Hello{UUID: m.UUID, Incarnation: m.Incarnation, Epoch: epoch, Last: m.Last, Boundaries: m.Boundaries}
	core := s.core.lock()
	id := core.newConnID()
	core.unlock()
	c, response, verifyAddr := s.handleHello(conn, id, h, m)
	if verifyAddr == "" {
		return c, response
	}
	ctx, cancel := context.WithTimeout(ctx, incarnationQueryTimeout)
	defer cancel()
	incarnation, err := s.opts.IncarnationAt(ctx, verifyAddr)
	if err != nil || incarnation != (protocol.ReplicaIncarnation{UUID: m.UUID, Incarnation: m.Incarnation}) {
		s.opts.sampled(zerolog.WarnLevel).Err(err).Str("standby", m.Name).Stringer("boot", m.Incarnation).
			Str("address", verifyAddr).Msg("rejected standby: a clone of its data directory is in sync")
		return nil, response
	}
	h.VerifiedAddress = verifyAddr
	c, response, _ = s.handleHello(conn, id, h, m)
	return c, response
}

// handleHello passes a hello to the state machine, and registers the connection if it is accepted. If ask is set, the
// refusal is provisional: the caller may look for the standby at that address, and call again.
func (s *streams) handleHello(
	conn net.Conn, id replication.ConnID, h replication.Hello, m helloMessage,
) (c *standbyConn, message []byte, verifyAddr string) {
	core := s.core.lock()
	defer core.unlock()
	config := core.MapConfig()
	response := replication.HelloResponse{Rejected: problem.NotPrimary}
	if !core.closed {
		response = core.Primary().Hello(id, h, time.Now())
	}
	if response.Rejected != "" {
		text := response.Why
		if text == "" {
			text = fmt.Sprintf("%s accepted epoch %d and %s is in epoch %d as %s",
				m.Name, h.Epoch, s.opts.Name, core.Accepted(), core.State())
		}
		return nil, encodeJSON(frameReject, core.Accepted(), rejectMessage{
			V: wire.Format, Code: response.Rejected, Detail: text, Config: &config,
		}), response.AddressToVerify
	}
	c = &standbyConn{
		id: id, epoch: response.Epoch, uuid: m.UUID, conn: conn, limits: linkLimitsOf(config, m.UUID),
		wake: wake.NewNotifier(), done: make(chan struct{}), next: response.CommonEnd + 1, acked: response.CommonEnd,
		commitTimer: time.NewTimer(commitDelay),
		sending:     true, // Nothing may be pushed before the welcome is written.
	}
	s.opts.Siblings.SetLimits(m.UUID, m.Memory)
	s.records.published.memory.setConfig(config)
	s.onHello(core)
	c.window = s.records.published.memory.window(m.UUID)
	c.needsSnapshot = s.needsSnapshot(core, response.CommonEnd) || s.isReplayTooLarge(core, m.UUID, response.CommonEnd)
	s.conns[id] = c
	s.endTransfers(core, m.UUID)
	c.wake.Notify() // The standby needs the commit seq, and the confirm in flight.
	s.core.wake.Notify()
	welcome := welcomeMessage{V: wire.Format, CommonEnd: response.CommonEnd, Snapshot: c.needsSnapshot}
	welcome.Memory = s.opts.Siblings.Memory().MemoryLimits
	return c, encodeJSON(frameWelcome, response.Epoch, welcome), ""
}

// needsSnapshot reports whether a standby cannot catch up from the journal after commonEnd. Either the journal begins
// later, or it cannot be read there and a snapshot would take the standby further.
func (s *streams) needsSnapshot(_ *lockedCore, commonEnd protocol.Seq) bool {
	if commonEnd+1 < s.opts.Journal.First() {
		return true
	}
	return commonEnd < s.unreadableFrom && commonEnd < s.records.applied.Position().Seq
}

// isReplayTooLarge reports whether a standby with less memory than this node should get a snapshot, although the
// journal reaches back to commonEnd. The journal may be from before its limit was known. The standby would then build
// up a history that does not fit, before it gets to the compaction. The snapshot is also less to send.
//
// A standby that has just been sent a snapshot gets the journal, or under load it might never get further.
func (s *streams) isReplayTooLarge(_ *lockedCore, standby protocol.UUID, commonEnd protocol.Seq) bool {
	limit, smaller := s.records.published.memory.smallerHistory(standby)
	if !smaller || commonEnd >= s.records.applied.Position().Seq ||
		slices.ContainsFunc(s.retentions, func(r *retention) bool { return r.standby == standby }) {
		return false
	}
	return s.opts.Journal.BytesAfter(commonEnd) > s.records.applied.Bytes()+limit+windowBytes
}

// remove closes a connection, and reports to the state machine that it has ended.
func (s *streams) remove(c *standbyConn) {
	c.close()
	core := s.core.lock()
	defer core.unlock()
	delete(s.conns, c.id)
	before := core.Commit()
	core.Primary().PeerGone(c.id, time.Now())
	s.onProgress(core, before)
}

// readFrames handles a standby's frames until the connection ends.
func (s *streams) readFrames(c *standbyConn, in *bufio.Reader) error {
	buf := make([]byte, 0, 4096)
	for {
		if err := c.conn.SetReadDeadline(time.Now().Add(c.limits.readTimeout)); err != nil {
			return err
		}
		h, payload, err := frame.Read(in, buf)
		if err != nil {
			return err
		}
		if err := s.handleFrame(c, h, payload); err != nil {
			return err
		}
	}
}

func (s *streams) handleFrame(c *standbyConn, h frame.Header, payload []byte) error {
	switch h.Type {
	case frameFault:
		s.handleFault(c, h.Epoch, string(payload))
		return nil
	case frameMemory:
		var report usage
		if err := json.Unmarshal(payload, &report); err != nil {
			return fmt.Errorf("invalid memory report from standby: %w", err)
		}
		s.records.published.memory.setReported(c.uuid, report)
		return nil
	case frameReject:
		return s.core.handleRejection(h, payload)
	}
	n, err := frame.Number(payload)
	if err != nil {
		return err
	}
	switch h.Type {
	case frameAck:
		return s.handleAck(c, h.Epoch, protocol.Seq(n))
	case frameConfirmed:
		s.handleConfirmed(c, h.Epoch, n)
	case frameFrom:
		return s.handleFrom(c, protocol.Seq(n))
	default:
		return fmt.Errorf("unexpected frame type %d from standby", h.Type)
	}
	return nil
}

// handleAck handles a standby's report that it has the records up to seq on disk.
func (s *streams) handleAck(c *standbyConn, epoch protocol.Epoch, seq protocol.Seq) error {
	now := time.Now()
	core := s.core.lock()
	defer core.unlock()
	if last := core.Last(); seq > last.Seq {
		return fmt.Errorf("standby acknowledged record %d, but the journal ends at %s", seq, last)
	}
	// The standby may be ahead of what was sent here, with records that came along the chain.
	c.next = max(c.next, seq+1)
	c.acked = max(c.acked, seq)
	for len(c.unacked) > 0 && c.unacked[0].last <= seq {
		c.unackedBytes -= c.unacked[0].bytes
		c.unacked = c.unacked[1:]
	}
	if s.epoch != c.epoch {
		return nil
	}
	s.updateLastSeen(core, c, now)
	before := core.Commit()
	behind := s.recent.bytesAfter(seq, core.Last().Seq, s.opts.Config.EnterBytes+1)
	core.Primary().Acked(c.id, epoch, replication.Ack{Seq: seq, Behind: behind}, now)
	s.onProgress(core, before)
	if c.next <= core.Last().Seq {
		c.wake.Notify() // The sender may have stopped at windowBytes.
	}
	return nil
}

// handleConfirmed handles a standby's answer to a confirm.
func (s *streams) handleConfirmed(c *standbyConn, epoch protocol.Epoch, number uint64) {
	core := s.core.lock()
	defer core.unlock()
	c.ackedConfirm = max(c.ackedConfirm, number)
	s.updateLastSeen(core, c, time.Now())
	core.Primary().Confirmed(c.id, epoch, number)
	s.onProgress(core, core.Commit())
}

// updateLastSeen notes the time of an answer if the standby is a follower.
func (s *streams) updateLastSeen(core *lockedCore, c *standbyConn, now time.Time) {
	if s.epoch == c.epoch && core.MapConfig().IsAsync(c.uuid) {
		s.asyncLastSeen[c.uuid] = now
	}
}

// handleFault handles a standby's report that its disk is full or has failed.
func (s *streams) handleFault(c *standbyConn, epoch protocol.Epoch, text string) {
	s.opts.sampled(zerolog.WarnLevel).Str("standby", s.opts.NameOf(c.uuid)).Str("trouble", text).
		Msg("standby cannot store records")
	core := s.core.lock()
	defer core.unlock()
	before := core.Commit()
	core.Primary().Fault(c.id, epoch, text, time.Now())
	s.onProgress(core, before)
}

// handleFrom handles a standby's choice of the source of its records. It wants them from the primary, beginning at
// from. If from is 0, it gets them along the chain.
func (s *streams) handleFrom(c *standbyConn, from protocol.Seq) error {
	core := s.core.lock()
	defer core.unlock()
	c.chained, c.wasChained = from == 0, true
	if s.epoch != c.epoch || c.chained {
		return nil
	}
	if last := core.Last(); from > last.Seq+1 {
		return fmt.Errorf("standby requested records from %d, but the journal ends at %s", from, last)
	}
	// More records may have reached the standby since it asked.
	c.next, c.unacked, c.unackedBytes = max(from, c.acked+1), nil, 0
	c.wake.Notify()
	return nil
}

const (
	// installTimeout is how long the journal is kept for a standby to install its snapshot and connect, if the
	// transfer cannot be resumed.
	installTimeout = time.Minute
	// resumeTimeout is how long after a break the transfer of a snapshot can be resumed.
	resumeTimeout = 10 * time.Minute
)

// retention keeps the journal after seq from being trimmed, for a standby that is sent the snapshot at seq. Until
// that standby connects again, it also keeps the snapshot's state, so that the transfer can resume after a break. At
// most one state is kept for each standby.
type retention struct {
	seq     protocol.Seq
	id      string // names the transfer in a request to resume it
	standby protocol.UUID

	// The core's lock guards the fields below.
	state     *store.ReadView // nil if the transfer cannot be resumed
	senders   int             // can exceed 1, because the connection from before a break may still be open
	expiresAt time.Time       // applies only while there are no senders
}

// beginTransfer returns the retention for a new transfer of a snapshot. The state is kept only if the configuration
// wants a copy at that standby. The caller must call finishSending.
func (s *streams) beginTransfer(seq protocol.Seq, standby protocol.UUID, state *store.ReadView) *retention {
	r := &retention{seq: seq, id: rand.Text(), standby: standby, senders: 1}
	core := s.core.lock()
	defer core.unlock()
	s.endTransfers(core, standby)
	if core.MapConfig().WantsReplica(standby) {
		r.state = state
	}
	s.retentions = append(s.retentions, r)
	return r
}

// resumeTransfer is beginTransfer after a break. It returns nil if the state is no longer kept.
func (s *streams) resumeTransfer(id string) (*retention, *store.ReadView) {
	core := s.core.lock()
	defer core.unlock()
	for _, r := range s.retentions {
		if r.id == id && r.state != nil {
			r.senders++
			return r, r.state
		}
	}
	return nil, nil
}

// finishSending starts the timeout of a retention. The state is kept even after a complete sending, because the last
// bytes may not have arrived.
func (s *streams) finishSending(r *retention) {
	core := s.core.lock()
	defer core.unlock()
	r.senders--
	timeout := installTimeout
	if r.state != nil {
		timeout = resumeTimeout
	}
	r.expiresAt = time.Now().Add(timeout)
}

// endTransfers drops the state that is kept for a standby. The journal stays for installTimeout.
func (s *streams) endTransfers(_ *lockedCore, standby protocol.UUID) {
	for _, r := range s.retentions {
		if r.standby == standby && r.state != nil {
			r.state, r.expiresAt = nil, time.Now().Add(installTimeout)
		}
	}
}

// expireRetentions drops the retentions whose time is over.
func (s *streams) expireRetentions(now time.Time) {
	core := s.core.lock()
	defer core.unlock()
	s.retentions = slices.DeleteFunc(s.retentions, func(r *retention) bool {
		return r.senders == 0 && !now.Before(r.expiresAt)
	})
}

// neededSeqs returns the first record that each connected standby and each retention still needs.
func (s *streams) neededSeqs(now time.Time) []protocol.Seq {
	s.expireRetentions(now)
	core := s.core.lock()
	defer core.unlock()
	var all []protocol.Seq
	for _, r := range s.retentions {
		all = append(all, r.seq+1)
	}
	for _, c := range s.conns {
		if !c.needsSnapshot {
			all = append(all, c.acked+1)
		}
	}
	return all
}
