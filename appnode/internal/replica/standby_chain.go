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

	"github.com/rs/zerolog"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/frame"
	"understudy.example/pkg/transport/web"
)

// This file has the chain, in which each standby gets the records from the standby before it, its predecessor. The
// primary then sends each record once instead of once for each standby. See docs/topology.md.
//
// Only records take this way. Each standby keeps its own stream to the primary for acknowledgements, confirms and the
// commit seq, so the rules for a commit are the same as without a chain. If these passed along the chain too, one
// slow standby would make all behind it look slow, and the primary would remove them all.
//
// A standby always begins with records from the primary. If the configuration gives it a predecessor, it connects
// there, and sends the primary frameFrom with 0. From then on the primary only announces new records. If announced
// records do not arrive within chainTimeout, or the connection fails, the standby asks the primary for records again.
// That happens before the primary would remove it. It tries the predecessor again after a growing delay.
//
// Both sources put their records into the stream's inbox, which drops duplicates and refuses gaps. That is safe only
// if both send the records of one primary in one epoch. So a predecessor refuses the connection unless its own stream
// has the same epochName.
//
// The goroutine of followChain watches the configuration, and runs one more that reads from the predecessor. At the
// predecessor, the HTTP handler serveRelay sends from its inbox, without waiting for its disk.

// These are the query parameters with which a standby requests records from its predecessor.
const (
	paramEpoch = "epoch" // as epochName returns it
	paramFrom  = "from"  // the seq of the first record that is wanted
)

const (
	// chainTimeout is how long records may take along the chain after the primary has announced them. The primary
	// removes a standby that has not acknowledged them after 500 ms. So there is time to fall back, and a frozen or
	// slow standby costs only its own copy.
	chainTimeout = 300 * time.Millisecond
	// A standby waits for minChainDelay before it connects to a new predecessor. Each failure doubles the delay, up
	// to maxChainDelay. A connection that has lasted for stableChainAge resets it.
	minChainDelay  = time.Second
	maxChainDelay  = 32 * time.Second
	stableChainAge = 10 * time.Second
)

// predecessor is the connection to the standby before this one in the chain.
type predecessor struct {
	uuid protocol.UUID
	conn net.Conn
}

// expect breaks the connection unless the announced records up to seq are in the inbox within chainTimeout.
func (p *predecessor) expect(seq protocol.Seq, in *inbox) {
	if in.last() >= seq {
		return
	}
	time.AfterFunc(chainTimeout, func() {
		if in.last() < seq {
			_ = p.conn.SetReadDeadline(time.Unix(1, 0)) // A deadline in the past ends readRecords.
		}
	})
}

// upstream returns the replica that sends the records.
func (s *incomingStream) upstream() protocol.UUID {
	if n := s.predecessor.Load(); n != nil {
		return n.uuid
	}
	return s.primary
}

// epochName identifies an epoch by its number and its primary's boot. The number alone could be that of another
// history, for example in a copy of the cluster.
func epochName(epoch protocol.Epoch, primary protocol.ReplicaIncarnation) string {
	return fmt.Sprintf("%d %s %s", epoch, primary.UUID, primary.Incarnation)
}

// followChain runs pullFrom whenever the configuration gives this standby a predecessor, until ctx ends.
func (s *standby) followChain(ctx context.Context, stream *incomingStream) {
	for ctx.Err() == nil {
		from := s.desiredPredecessor()
		pullCtx, cancel := context.WithCancel(ctx)
		var puller sync.WaitGroup
		if from != "" {
			puller.Go(func() { s.pullFrom(pullCtx, stream, from) })
		}
		for ctx.Err() == nil && s.desiredPredecessor() == from {
			select {
			case <-ctx.Done():
			case <-s.routeChanged:
			}
		}
		cancel()
		puller.Wait()
	}
}

// desiredPredecessor returns the standby that should send the records, or "" if the primary should.
func (s *standby) desiredPredecessor() protocol.UUID {
	if !s.settings.chained.Load() {
		return ""
	}
	core := s.core.lock()
	defer core.unlock()
	config := core.MapConfig()
	if u := config.Upstream(s.opts.Me.UUID); u != config.Primary.UUID {
		return u
	}
	return ""
}

// pullFrom gets the records from another standby until ctx ends. After each failure it waits longer.
func (s *standby) pullFrom(ctx context.Context, stream *incomingStream, from protocol.UUID) {
	lastLogged := "" // The same error is logged only once.
	for delay := minChainDelay; wake.Sleep(ctx, delay) == nil; {
		start := time.Now()
		err := s.pullOnce(ctx, stream, from)
		delay = min(2*delay, maxChainDelay)
		if time.Since(start) >= stableChainAge {
			delay, lastLogged = minChainDelay, ""
		}
		if text := fmt.Sprint(err); ctx.Err() == nil && text != lastLogged {
			lastLogged = text
			s.opts.Log.Warn().Err(err).Str("standby", s.opts.NameOf(from)).
				Msg("chain replication failed, falling back to the primary")
		}
	}
}

// pullOnce gets the records from another standby until the connection fails or ctx ends. Then it asks the primary to
// send them again.
func (s *standby) pullOnce(ctx context.Context, stream *incomingStream, from protocol.UUID) error {
	conn, in, err := s.dial(ctx, from, url.Values{
		paramEpoch: {stream.epochName},
		paramFrom:  {strconv.FormatUint(uint64(stream.inbox.last()+1), 10)},
	})
	if err != nil {
		return err
	}
	defer conn.Close()
	defer context.AfterFunc(ctx, func() { _ = conn.Close() })()
	stream.predecessor.Store(&predecessor{from, conn})
	err = stream.sendNumber(frameFrom, 0)
	if err == nil {
		s.opts.Log.Info().Str("standby", s.opts.NameOf(from)).Msg("receiving records from chain predecessor")
		err = s.readRecords(stream, in)
	}
	stream.predecessor.Store(nil)
	return errors.Join(err, stream.sendNumber(frameFrom, uint64(stream.inbox.last()+1)))
}

// readRecords puts the predecessor's records into the inbox until the connection ends. Unlike the stream's reader, it
// waits if the syncer is behind.
func (s *standby) readRecords(stream *incomingStream, in *bufio.Reader) error {
	for {
		h, payload, err := frame.Read(in, nil)
		if err != nil {
			return err
		}
		if h.Type != frameRecords || h.Epoch != stream.epoch {
			return fmt.Errorf("unexpected frame from predecessor: type %d, epoch %d", h.Type, h.Epoch)
		}
		if err := stream.inbox.put(payload, true); err != nil {
			return err
		}
		stream.inbox.awaitCapacity()
	}
}

// serveRelay serves the next standby of the chain: it passes on the records that arrive here.
func (s *standby) serveRelay(w http.ResponseWriter, req *http.Request) {
	query := req.URL.Query()
	next, err := strconv.ParseUint(query.Get(paramFrom), 10, 64)
	if err != nil {
		web.WriteError(w, problem.Errorf(problem.BadRequest, "invalid start seq: %v", err))
		return
	}
	core := s.core.lock()
	stream := s.stream
	core.unlock()
	if stream == nil || stream.epochName != query.Get(paramEpoch) {
		web.WriteError(w, problem.RetryLater(problem.NotPrimary, "%s has no stream to relay for that epoch", s.opts.Name))
		return
	}
	conn, in, err := frame.AcceptSized(w, req, StreamProtocol, 0) // The other side sends no frames.
	if frame.IsRejection(err) {
		s.opts.sampled(zerolog.WarnLevel).Err(err).Msg("failed to open relay connection")
	}
	if err != nil {
		return
	}
	defer stream.inbox.addRelay()()
	gone := make(chan struct{})
	go func() {
		defer close(gone)
		_, _ = in.ReadByte() // This returns when the connection ends.
	}()
	err = s.relayRecords(conn, gone, stream, protocol.Seq(next))
	_ = conn.Close()
	<-gone
	s.opts.sampled(zerolog.InfoLevel).Err(err).Str("to", conn.RemoteAddr().String()).
		Msg("stopped relaying records")
}

// relayRecords sends the records of a stream to another standby, beginning at next. It returns when gone is closed,
// the stream ends, or the records are no longer in memory.
func (s *standby) relayRecords(conn net.Conn, gone <-chan struct{}, stream *incomingStream, next protocol.Seq) error {
	for {
		chunks, grown, err := stream.inbox.from(next)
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
		n, err := s.opts.Siblings.write(chunkedDeadlineWriter{conn, sendTimeout}, recordsFrame(stream.epoch, chunks))
		s.opts.Metrics.relayed.Add(float64(n))
		if err != nil {
			return err
		}
		next = chunks[len(chunks)-1].last + 1
	}
}
