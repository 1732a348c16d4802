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

// leaveTimeout bounds the last frame to a primary. The primary would find out by itself,
// but later.
const leaveTimeout = 20 * time.Millisecond

// leave ends the stream with the newer map record for which this standby leaves. A primary
// that is cut off from the monitors learns so that it is deposed.
func (s *incoming) leave(rec protocol.MapConfig) {
	_ = s.conn.SetWriteDeadline(time.Now().Add(leaveTimeout)) // a dead connection shows at the write
	_, _ = s.conn.Write(encodeJSON(frameRefuse, rec.Epoch, refuseMessage{
		V: wire.Format, Code: problem.Fenced, Detail: "this standby has taken a newer record", Record: &rec,
	}))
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
