package replica

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/url"
	"strconv"
	"sync"
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/frame"
	"understudy.example/pkg/transport/web"
)

// In a chain, a standby gets the records from the standby before it. Its stream to the primary stays, for
// everything else. It is also there for the records whenever they do not come along the chain in time.

// The parameters of a connection on which a standby gets records from another one.
const (
	paramEpoch = "epoch" // as epochName returns it
	paramFrom  = "from"  // the first record
)

// Bounds of a chain.
const (
	// chainWait is how long records may take along the chain after the primary could have sent them. The
	// primary removes a standby that has not acknowledged them after 500 ms. So a standby that
	// is frozen or slow costs only its own copy.
	chainWait = 300 * time.Millisecond
	// chainCalm is how long the map record must have named another standby before this one gets
	// its records there, the first time and after it went well.
	chainCalm = time.Second
	// chainPatience is the longest pause after standbys that failed, each of which
	// doubles it; chainTrust is how long one must have sent records to end that.
	chainPatience = 32 * time.Second
	chainTrust    = 10 * time.Second
)

// neighbour is the standby before this one in the chain, which sends it the records.
type neighbour struct {
	uuid protocol.UUID
	conn net.Conn
}

// expect gives records up to seq, which the primary has named, chainWait to come.
func (n *neighbour) expect(seq protocol.Seq, in *inbox) {
	if in.last() >= seq {
		return
	}
	time.AfterFunc(chainWait, func() {
		if in.last() < seq {
			_ = n.conn.SetReadDeadline(time.Unix(1, 0)) // ends the reading; so does a dead connection
		}
	})
}

// upstream returns the replica that sends the records.
func (s *incoming) upstream() protocol.UUID {
	if n := s.neighbour.Load(); n != nil {
		return n.uuid
	}
	return s.primary
}

// epochName tells apart all epochs of all maps, also if a cluster was copied.
func epochName(epoch protocol.Epoch, primary protocol.ReplicaBoot) string {
	return fmt.Sprintf("%d %s %s", epoch, primary.UUID, primary.Boot)
}

// followChain gets the records from the standby before this one whenever there is one, until ctx ends.
func (f *standby) followChain(ctx context.Context, s *incoming) {
	for ctx.Err() == nil {
		from := f.standbyBefore()
		taking, end := context.WithCancel(ctx)
		var taker sync.WaitGroup
		if from != "" {
			taker.Go(func() { f.takeFrom(taking, s, from) })
		}
		for ctx.Err() == nil && f.standbyBefore() == from {
			select {
			case <-ctx.Done():
			case <-f.rerouted:
			}
		}
		end()
		taker.Wait()
	}
}

// standbyBefore returns the standby that is to send the records; empty: the primary is.
func (f *standby) standbyBefore() protocol.UUID {
	if !f.settings.chained.Load() {
		return ""
	}
	core := f.core.lock()
	defer core.unlock()
	rec := core.MapConfig()
	if u := rec.Upstream(f.opts.Me.UUID); u != rec.Primary.UUID {
		return u
	}
	return ""
}

// takeFrom gets the records from another standby until ctx ends. After each failure it waits longer.
func (f *standby) takeFrom(ctx context.Context, s *incoming, from protocol.UUID) {
	said := ""
	for pause := chainCalm; wake.Sleep(ctx, pause) == nil; {
		began := time.Now()
		err := f.takeFromOnce(ctx, s, from)
		if pause = min(2*pause, chainPatience); time.Since(began) >= chainTrust {
			pause, said = chainCalm, ""
		}
		if text := fmt.Sprint(err); ctx.Err() == nil && text != said {
			said = text // the same trouble is logged once
			f.opts.Log.Warn().Err(err).Str("standby", f.opts.NameOf(from)).Msg("records come from the primary again, and not along the chain")
		}
	}
}

// takeFromOnce gets the records from another standby until that fails or ctx ends. Then the primary sends them again.
func (f *standby) takeFromOnce(ctx context.Context, s *incoming, from protocol.UUID) error {
	conn, in, err := f.dial(ctx, from, url.Values{paramEpoch: {s.epochName}, paramFrom: {strconv.FormatUint(uint64(s.data.last()+1), 10)}})
	if err != nil {
		return err
	}
	defer conn.Close()
	defer context.AfterFunc(ctx, func() { _ = conn.Close() })()
	s.neighbour.Store(&neighbour{from, conn})
	if err = s.send(frameFrom, 0); err == nil {
		f.opts.Log.Info().Str("standby", f.opts.NameOf(from)).Msg("records come along the chain")
		err = f.readRecords(s, in)
	}
	s.neighbour.Store(nil)
	return errors.Join(err, s.send(frameFrom, uint64(s.data.last()+1)))
}

// readRecords takes the records of another standby until the connection ends. It may wait for the disk.
func (f *standby) readRecords(s *incoming, in *bufio.Reader) error {
	for {
		h, payload, err := frame.Read(in, nil)
		if err != nil {
			return err
		}
		if h.Type != frameRecords || h.Epoch != s.epoch {
			return fmt.Errorf("a standby sent a frame of type %d and epoch %d", h.Type, h.Epoch)
		}
		if err := s.data.put(payload, true); err != nil {
			return err
		}
		s.data.awaitRoom()
	}
}

// passOn sends the next standby of the chain the records that arrive here.
func (f *standby) passOn(w http.ResponseWriter, req *http.Request) {
	query := req.URL.Query()
	next, err := strconv.ParseUint(query.Get(paramFrom), 10, 64)
	if err != nil {
		web.WriteError(w, problem.Errorf(problem.BadRequest, "the first record must be a number: %v", err))
		return
	}
	core := f.core.lock()
	s := f.stream
	core.unlock()
	if s == nil || s.epochName != query.Get(paramEpoch) {
		web.WriteError(w, problem.RetryLater(problem.NotPrimary, "%s has no stream of that epoch to pass on", f.opts.Name))
		return
	}
	conn, in, err := frame.AcceptSized(w, req, StreamProtocol, 0) // nothing comes on it
	if err != nil {
		f.opts.Log.Warn().Err(err).Msg("connection of the chain not opened")
		return
	}
	defer s.data.enter()()
	gone := make(chan struct{})
	go func() {
		defer close(gone)
		_, _ = in.ReadByte() // returns when the connection ends
	}()
	err = f.sendRecords(conn, gone, s, protocol.Seq(next))
	_ = conn.Close()
	<-gone
	f.opts.Log.Info().Err(err).Str("to", conn.RemoteAddr().String()).Msg("records are passed on no longer")
}

// sendRecords sends the records that arrive on a stream to another standby, from next on.
func (f *standby) sendRecords(conn net.Conn, gone <-chan struct{}, s *incoming, next protocol.Seq) error {
	for {
		chunks, grown, err := s.data.from(next)
		if err != nil {
			return err
		}
		if grown != nil {
			select {
			case <-grown:
			case <-gone:
				return nil
			}
			continue
		}
		n, err := f.opts.Siblings.write(inParts{conn, sendTimeout}, recordsFrame(s.epoch, chunks))
		f.opts.Metrics.relayed.Add(float64(n))
		if err != nil {
			return err
		}
		next = chunks[len(chunks)-1].last + 1
	}
}
