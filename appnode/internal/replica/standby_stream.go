package replica

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"net"
	"sync"
	"sync/atomic"
	"time"

	"understudy.example/appnode/internal/journal"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/replication"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/frame"
	"understudy.example/pkg/transport/wire"
)

// leaveTimeout bounds the last frame to a primary. The primary would find out by itself,
// but later.
const leaveTimeout = 20 * time.Millisecond

var errGap = errors.New("records of a stream are not in sequence")

// incoming is the stream from the primary. Its goroutines share it.
type incoming struct {
	conn      net.Conn
	primary   protocol.UUID
	id        replication.ConnID
	epoch     protocol.Epoch
	epochName string
	data      *inbox                    // received records, in order
	write     chan struct{}             // capacity 1: held while the connection is written to
	queries   wake.Bell                 // a query of reads is to be sent
	neighbour atomic.Pointer[neighbour] // that sends the records; nil: the primary does
}

// newIncoming returns the stream of a connection on which the primary has welcomed this standby.
func (f *standby) newIncoming(conn net.Conn, id replication.ConnID, primary protocol.UUID) *incoming {
	core := f.core.lock()
	defer core.unlock()
	epoch := core.Accepted()
	return &incoming{
		conn: conn, primary: primary, id: id, epoch: epoch, epochName: epochName(epoch, core.MapConfig().Primary),
		data: newInbox(core.Durable()), write: make(chan struct{}, 1), queries: wake.NewBell(),
	}
}

func (s *incoming) send(t frame.Type, n uint64) error {
	return s.sendFrame(frame.AppendNumber(make([]byte, 0, frame.HeaderSize+8), t, s.epoch, n))
}

func (s *incoming) sendFrame(b []byte) error {
	s.write <- struct{}{}
	defer func() { <-s.write }()
	if err := s.conn.SetWriteDeadline(time.Now().Add(sendTimeout)); err != nil {
		return err
	}
	_, err := s.conn.Write(b)
	return err
}

// leave ends the stream with the newer map record for which this standby leaves. A primary
// that is cut off from the monitors learns so that it is deposed.
func (s *incoming) leave(rec protocol.MapConfig) {
	_ = s.conn.SetWriteDeadline(time.Now().Add(leaveTimeout)) // a dead connection shows at the write
	_, _ = s.conn.Write(encodeJSON(frameRefuse, rec.Epoch, refuseMessage{
		V: wire.Format, Code: problem.Fenced, Detail: "this standby has taken a newer record", Record: &rec,
	}))
}

// takeStream runs a stream's goroutines until it ends: the reader, which answers confirms at once,
// the syncer, which writes, syncs and acknowledges, the one that sends the queries of reads, and
// the one that looks after the chain.
func (f *standby) takeStream(ctx context.Context, s *incoming, in *bufio.Reader) error {
	_ = s.conn.SetDeadline(time.Time{}) // a dead connection shows at the next read
	have := s.data.last()
	f.opts.Log.Info().Uint64("from", uint64(have)).Msg("stream from the primary begun")
	if err := s.send(frameAck, uint64(have)); err != nil {
		return err
	}
	ctx, end := context.WithCancel(ctx)
	defer end()
	var others sync.WaitGroup
	var unsynced error
	others.Go(func() {
		if unsynced = f.sync(ctx, s); unsynced != nil {
			_ = s.conn.Close() // ends the reader
		}
	})
	others.Go(func() { f.sendQueries(ctx, s) })
	others.Go(func() { f.followChain(ctx, s) })
	f.setStream(s)
	err := f.read(s, in)
	f.setStream(nil)
	s.data.close()
	end()
	others.Wait()
	return errors.Join(unsynced, err)
}

// setStream sets the stream that is open. nil ends the reads that wait for the primary.
func (f *standby) setStream(s *incoming) {
	core := f.core.lock()
	defer core.unlock()
	f.stream = s
	f.connected.Store(s != nil)
	if s == nil && f.query != nil {
		f.query.err = problem.RetryLater(problem.NotPrimary, "%s lost its stream from the primary", f.opts.Name)
		close(f.query.done)
		f.query = nil
	}
}

// read takes frames until the connection ends. It never waits for the disk.
func (f *standby) read(s *incoming, in *bufio.Reader) error {
	var small [16]byte
	for {
		if err := s.conn.SetReadDeadline(time.Now().Add(f.atLeast(silence))); err != nil {
			return err
		}
		h, payload, err := frame.ReadInParts(in, small[:0], func() error { return f.goesOn(s) })
		if err != nil {
			return err
		}
		f.heard.note()
		// What a confirm or a record may do depends on the epoch that is accepted now, after
		// it was read.
		core := f.core.lock()
		err = core.Accepts(s.id, h.Epoch)
		core.unlock()
		if h.Type == frameRefuse {
			return f.core.refused(h, payload)
		}
		if err != nil {
			return err
		}
		if err := f.takeFrame(s, h, payload); err != nil {
			return err
		}
	}
}

// goesOn gives both sides of a stream more time: a slow link takes long for the largest records, and until then this
// standby can answer no confirm. What it has acknowledged already says that it is there.
func (f *standby) goesOn(s *incoming) error {
	if err := s.conn.SetReadDeadline(time.Now().Add(f.atLeast(silence))); err != nil {
		return err
	}
	core := f.core.lock()
	durable := core.Durable()
	core.unlock()
	return s.send(frameAck, uint64(durable))
}

func (f *standby) takeFrame(s *incoming, h frame.Header, payload []byte) error {
	if h.Type == frameRecords {
		return s.data.put(payload, f.settings.chained.Load())
	}
	n, err := frame.Number(payload)
	if err != nil {
		return err
	}
	switch h.Type {
	case frameCommit:
		return f.learnCommit(s, h.Epoch, protocol.Seq(n))
	case frameConfirm:
		return s.send(frameConfirmed, n)
	case frameNamed:
		if from := s.neighbour.Load(); from != nil {
			from.expect(protocol.Seq(n), s.data)
		}
		return nil
	}
	return fmt.Errorf("the primary sent a frame of type %d", h.Type)
}

func (f *standby) learnCommit(s *incoming, epoch protocol.Epoch, commit protocol.Seq) error {
	core := f.core.lock()
	defer core.unlock()
	if err := core.LearnCommit(s.id, epoch, commit); err != nil {
		return err
	}
	f.records.publish(core)
	return nil
}

// sync makes durable what the reader received: all that arrived while the last sync ran,
// together.
func (f *standby) sync(ctx context.Context, s *incoming) error {
	for {
		f.awaitLarge(ctx)
		buf := s.data.take(journal.MarkSize)
		if buf == nil {
			return nil
		}
		if err := f.syncBatch(s, buf); err != nil {
			return err
		}
	}
}

// awaitLarge waits for the present large transaction if the records behind it take much memory. The primary gets no
// acknowledgement meanwhile, and removes a standby that stays behind from the in-sync set.
func (f *standby) awaitLarge(ctx context.Context) {
	core := f.core.lock()
	next, bytes := f.records.shown(core)+1, 0
	if f.records.large != nil {
		for _, b := range f.records.tail {
			bytes += len(b.chunk.data)
		}
	}
	core.unlock()
	if bytes >= maxUnsettled {
		f.published.awaitSeq(ctx, next, f.settings.hold())
	}
}

// syncBatch makes received records durable, acknowledges them and applies what is
// committed. buf has the journal's headroom before them.
func (f *standby) syncBatch(s *incoming, buf []byte) error {
	data := buf[journal.MarkSize:]
	run, err := f.checkRun(s.epoch, data)
	if err != nil {
		return err
	}
	if run.data { // else the journal has kept room for it
		err = f.room.reserve(len(data))
	}
	if err == nil {
		b := &batch{chunk: chunk{run.first, run.last, data}, buf: buf}
		err = f.records.append(b, func(core *locked) error { return f.accept(core, s, run) }, func() {})
	}
	if err != nil {
		return errors.Join(err, f.complain(s, err))
	}
	if err := f.synced(s, run); err != nil {
		return err
	}
	return s.send(frameAck, uint64(run.last))
}

// run is a checked run of received records.
type run struct {
	first, last protocol.Seq
	commit      protocol.Seq // the highest that a header names
	// ends holds the position of the last record of each epoch in it.
	ends []protocol.Position
	data bool // it holds more than the beginnings of epochs
}

// checkRun verifies received records before they touch the journal: each is whole, of this
// map, next in sequence, and of no epoch above the stream's.
func (f *standby) checkRun(epoch protocol.Epoch, data []byte) (run, error) {
	core := f.core.lock()
	last := core.Last()
	core.unlock()
	var out run
	err := journal.EachRecord(data, func(rec journal.Record, _ []byte) error {
		switch {
		case rec.Map != f.opts.Map:
			return fmt.Errorf("record %s is of map %d", rec.Position(), rec.Map)
		case rec.Seq != last.Seq+1 || rec.Epoch < last.Epoch || rec.Epoch > epoch:
			return fmt.Errorf("record %s after %s in a stream of epoch %d: %w", rec.Position(), last, epoch, errGap)
		}
		if out.first == 0 {
			out.first = rec.Seq
		}
		if n := len(out.ends); n > 0 && out.ends[n-1].Epoch == rec.Epoch {
			out.ends[n-1] = rec.Position()
		} else {
			out.ends = append(out.ends, rec.Position())
		}
		out.commit = max(out.commit, rec.Commit)
		out.data = out.data || rec.Kind != journal.EpochStart
		last = rec.Position()
		return nil
	})
	out.last = last.Seq
	if err == nil && out.first == 0 {
		err = errors.New("a frame of records holds none")
	}
	return out, err
}

// accept takes records into the history that the disk has room for. The epoch is looked at again: a
// higher one may have been accepted while they waited.
func (f *standby) accept(core *locked, s *incoming, run run) error {
	if err := core.Accepts(s.id, s.epoch); err != nil {
		return err
	}
	for _, p := range run.ends {
		f.opts.Siblings.changes.Add(1)
		core.AppendedTo(p, time.Now())
	}
	return nil
}

// synced applies what is committed now that the records are durable.
func (f *standby) synced(s *incoming, run run) error {
	core := f.core.lock()
	defer core.unlock()
	core.Synced(run.last, time.Now())
	err := core.LearnCommit(s.id, s.epoch, run.commit)
	f.records.publish(core)
	return err
}

// complain tells the primary why this standby cannot hold records, if its disk is the
// reason. A journal that has failed ends the replica, and so the connection. The frame comes
// before that: the primary need not wait for this standby to return.
func (f *standby) complain(s *incoming, err error) error {
	text := string(problem.DiskFull)
	switch failed := errors.Is(err, errJournal) || f.opts.Journal.Err() != nil; {
	case failed:
		text = "its disk has failed"
		defer f.core.die(err)
	case !f.room.isFull(err):
		return nil
	}
	return s.sendFrame(frame.Append(nil, frameTrouble, s.epoch, []byte(text)))
}

// maxInbox is the most that can arrive before the syncer takes anything: windowBytes from another
// standby, and then as much from the primary. The last frame of each may exceed that.
const maxInbox = 2 * (windowBytes + frame.MaxPayload)

var (
	errNotKept = errors.New("these records are not kept for the next standby")
	errEnded   = errors.New("the stream from the primary has ended here")
)

// inbox is the records that have arrived for a standby, in sequence. Its syncer takes them. In a
// chain the next standby gets them from here as well, before they are checked or on the disk: each
// standby checks, keeps and acknowledges them itself. In one epoch a primary always sends the same
// record at a seq.
type inbox struct {
	filled wake.Bell // for the syncer
	taken  wake.Bell // the syncer has made room

	mu     sync.Mutex   // guards the fields below
	end    protocol.Seq // of the newest record
	chunks [][]byte     // that the syncer has not taken yet
	bytes  int          // of these
	closed bool

	recent recent        // for the next standby
	grown  chan struct{} // closed and replaced when there is more for it
	takers int           // connections that it comes on
}

// newInbox returns the inbox of a standby that has all records up to a seq.
func newInbox(have protocol.Seq) *inbox {
	return &inbox{filled: wake.NewBell(), taken: wake.NewBell(), end: have, grown: make(chan struct{})}
}

// put adds received records, which must stay as they are. It never waits. Records that are here already
// are left out: two nodes may send the same ones for a moment. keep is set if the next standby may
// need them.
func (i *inbox) put(data []byte, keep bool) error {
	first, last, err := journal.Span(data)
	if err == nil && first == 0 {
		err = errors.New("there is none")
	}
	if err != nil {
		return fmt.Errorf("a frame of records is not valid: %w", err)
	}
	i.mu.Lock()
	defer i.mu.Unlock()
	c := chunk{first, last, data}
	switch {
	case first > i.end+1:
		return fmt.Errorf("record %d after %d: %w", first, i.end, errGap)
	case last <= i.end:
		return nil
	case first <= i.end:
		if c, err = c.after(i.end); err != nil {
			return err
		}
	}
	if i.bytes += len(c.data); i.bytes > maxInbox {
		return fmt.Errorf("%d bytes came that were not acknowledged: at most %d are allowed", i.bytes, maxInbox)
	}
	i.end = last
	i.chunks = append(i.chunks, c.data)
	i.filled.Ring()
	if !keep && i.takers == 0 {
		i.recent = recent{}
		return nil
	}
	i.recent.add(c)
	close(i.grown)
	i.grown = make(chan struct{})
	return nil
}

// take waits for records and returns all that are there, up to about maxBatch,
// behind headroom bytes of room. It returns nil once the inbox is closed.
func (i *inbox) take(headroom int) []byte {
	for {
		i.mu.Lock()
		if i.closed {
			i.mu.Unlock()
			return nil
		}
		if len(i.chunks) > 0 {
			buf := i.join(headroom)
			i.mu.Unlock()
			i.taken.Ring()
			return buf
		}
		i.mu.Unlock()
		<-i.filled
	}
}

// join takes the first chunks out. mu is held.
func (i *inbox) join(headroom int) []byte {
	n, size := 0, headroom
	for n < len(i.chunks) && (n == 0 || size+len(i.chunks[n]) <= maxBatch) {
		size += len(i.chunks[n])
		n++
	}
	buf := make([]byte, headroom, size)
	for _, c := range i.chunks[:n] {
		buf = append(buf, c...)
	}
	i.chunks = i.chunks[n:]
	if len(i.chunks) == 0 {
		i.chunks = nil
	}
	i.bytes -= size - headroom
	return buf
}

// last returns the seq of the newest record.
func (i *inbox) last() protocol.Seq {
	i.mu.Lock()
	defer i.mu.Unlock()
	return i.end
}

// close ends the inbox: what has not been taken is dropped.
func (i *inbox) close() {
	i.mu.Lock()
	defer i.mu.Unlock()
	i.closed = true
	close(i.grown)
	i.filled.Ring()
	i.taken.Ring()
}

// awaitRoom waits until the syncer has taken enough for windowBytes more. The primary bounds what it
// sends itself; another standby does not.
func (i *inbox) awaitRoom() {
	for i.isFull() {
		<-i.taken
	}
}

func (i *inbox) isFull() bool {
	i.mu.Lock()
	defer i.mu.Unlock()
	return i.bytes >= windowBytes && !i.closed
}

// enter counts a connection on which the next standby gets records, until leave is called.
func (i *inbox) enter() (leave func()) {
	count := func(n int) {
		i.mu.Lock()
		defer i.mu.Unlock()
		i.takers += n
	}
	count(1)
	return func() { count(-1) }
}

// from returns records from next on, about sendBytes at most. If there are none yet, it returns a
// channel that is closed when there are.
func (i *inbox) from(next protocol.Seq) (out []chunk, grown <-chan struct{}, err error) {
	i.mu.Lock()
	defer i.mu.Unlock()
	switch {
	case i.closed:
		return nil, nil, errEnded
	case next > i.end:
		return nil, i.grown, nil
	}
	chunks := i.recent.from(next)
	if chunks == nil {
		return nil, nil, fmt.Errorf("records from %d: %w", next, errNotKept)
	}
	return upToBytes(chunks, sendBytes), nil, nil
}
