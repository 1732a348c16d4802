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
	"understudy.example/pkg/transport/httpx"
)

// This file implements the chain topology, in which each standby receives records from the standby before it, its
// predecessor. The primary then sends each record once instead of once per standby.
// See docs/installation.md#replication-topology.
//
// Only records travel along the chain. Each standby keeps its own stream to the primary for acknowledgements, confirms
// and the commit seq, so the commit rules are the same as without a chain. If those were relayed too, one slow standby
// would make all its successors appear slow, and the primary would remove them all.
//
// A standby always starts by receiving records from the primary. If the configuration assigns it a predecessor, it
// connects to that standby and sends the primary frameFrom with 0, after which the primary only announces new records.
// If announced records do not arrive within chainTimeout, or the connection fails, the standby falls back to the
// primary before the primary would remove it. It retries the predecessor with backoff.
//
// Both sources feed the stream's inbox, which drops duplicates and rejects gaps. This is safe only if both deliver
// records from the same primary in the same epoch, so a predecessor rejects the connection unless its own stream has
// the same epochName.
//
// The followChain goroutine watches the configuration and starts a second goroutine that reads from the predecessor. On
// the predecessor, the HTTP handler serveRelay forwards records from the inbox without waiting for the local disk.

// Query parameters with which a standby requests records from its predecessor.
const (
	paramEpoch = "epoch" // as returned by epochName
	paramFrom  = "from"  // seq of the first requested record
)

const (
	// chainTimeout is how long records may take to arrive through the chain after the primary announces them. The
	// primary removes a standby that has not acknowledged them within 500 ms, so there is time to fall back, and a
	// frozen or slow standby causes only its own removal.
	chainTimeout = 300 * time.Millisecond
	// A standby waits minChainDelay before connecting to a new predecessor. Each failure doubles the delay, up to
	// maxChainDelay. A connection that lasts for stableChainAge resets it.
	minChainDelay  = time.Second
	maxChainDelay  = 32 * time.Second
	stableChainAge = 10 * time.Second
)

// predecessor is the connection to the standby before this one in the chain.
type predecessor struct {
	uuid protocol.UUID
	conn net.Conn
}

// armDeadline aborts the connection unless the announced records up to seq reach the inbox within chainTimeout.
func (p *predecessor) armDeadline(seq protocol.Seq, in *inbox) {
	if in.last() >= seq {
		return
	}
	time.AfterFunc(chainTimeout, func() {
		if in.last() < seq {
			_ = p.conn.SetReadDeadline(time.Unix(1, 0)) // A deadline in the past unblocks readRecords.
		}
	})
}

// upstream returns the replica from which records are currently received.
func (s *incomingStream) upstream() protocol.UUID {
	if pred := s.predecessor.Load(); pred != nil {
		return pred.uuid
	}
	return s.primary
}

// epochName identifies an epoch by its number and its primary's incarnation. The number alone could belong to a
// different history, for example in a clone of the cluster.
func epochName(epoch protocol.Epoch, primary protocol.ReplicaIncarnation) string {
	return fmt.Sprintf("%d %s %s", epoch, primary.UUID, primary.Incarnation)
}

// followChain runs pullFrom whenever the configuration assigns this standby a predecessor, until ctx is done.
func (s *standby) followChain(ctx context.Context, stream *incomingStream) {
	for ctx.Err() == nil {
		from := s.desiredPredecessor()
		pullCtx, cancel := context.WithCancel(ctx)
		var wg sync.WaitGroup
		if from != "" {
			wg.Go(func() { s.pullFrom(pullCtx, stream, from) })
		}
		for ctx.Err() == nil && s.desiredPredecessor() == from {
			select {
			case <-ctx.Done():
			case <-s.routeChanged:
			}
		}
		cancel()
		wg.Wait()
	}
}

// desiredPredecessor returns the standby that should relay records to this one, or "" if they should come from the
// primary.
func (s *standby) desiredPredecessor() protocol.UUID {
	if !s.settings.chained.Load() {
		return ""
	}
	core := s.core.lock()
	defer core.unlock()
	config := core.MapConfig()
	if u := config.Upstream(s.opts.Self.UUID); u != config.Primary.UUID {
		return u
	}
	return ""
}

// pullFrom receives records from another standby until ctx is done, retrying with backoff.
func (s *standby) pullFrom(ctx context.Context, stream *incomingStream, from protocol.UUID) {
	lastLogged := "" // suppresses repeats of the same error
	for delay := minChainDelay; wake.Sleep(ctx, delay) == nil; {
		start := time.Now()
		err := s.pullOnce(ctx, stream, from)
		delay = min(2*delay, maxChainDelay)
		if time.Since(start) >= stableChainAge {
			delay, lastLogged = minChainDelay, ""
		}
		if text := fmt.Sprint(err); ctx.Err() == nil && text != lastLogged {
			lastLogged = text
			s.opts.Log.Warn().Err(err).Str("standby", s.opts.NodeName(from)).
				Msg("chain replication failed, falling back to the primary")
		}
	}
}

// pullOnce receives records from another standby until the connection fails or ctx is done, and then asks the primary
// to resume sending them.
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
		s.opts.Log.Info().Str("standby", s.opts.NodeName(from)).Msg("receiving records from chain predecessor")
		err = s.readRecords(stream, in)
	}
	stream.predecessor.Store(nil)
	return errors.Join(err, stream.sendNumber(frameFrom, uint64(stream.inbox.last()+1)))
}

// readRecords adds the predecessor's records to the inbox until the connection is closed. Unlike the stream's reader,
// it blocks if the syncer falls behind.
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

// serveRelay forwards incoming records to the next standby in the chain.
func (s *standby) serveRelay(w http.ResponseWriter, req *http.Request) {
	query := req.URL.Query()
	next, err := strconv.ParseUint(query.Get(paramFrom), 10, 64)
	if err != nil {
		httpx.WriteError(w, problem.Errorf(problem.BadRequest, "invalid start seq: %v", err))
		return
	}
	core := s.core.lock()
	stream := s.stream
	core.unlock()
	if stream == nil || stream.epochName != query.Get(paramEpoch) {
		httpx.WriteError(w, problem.RetryLater(problem.NotPrimary, "%s has no stream to relay for that epoch", s.opts.Name))
		return
	}
	conn, in, err := frame.AcceptSized(w, req, StreamProtocol, 0) // The peer sends no frames.
	if frame.IsRejection(err) {
		s.opts.sampledLog(zerolog.WarnLevel).Err(err).Msg("failed to open relay connection")
	}
	if err != nil {
		return
	}
	defer stream.inbox.addRelay()()
	disconnected := make(chan struct{})
	go func() {
		defer close(disconnected)
		_, _ = in.ReadByte() // Returns when the connection is closed.
	}()
	err = s.relayRecords(conn, disconnected, stream, protocol.Seq(next))
	_ = conn.Close()
	<-disconnected
	s.opts.sampledLog(zerolog.InfoLevel).Err(err).Str("to", conn.RemoteAddr().String()).
		Msg("stopped relaying records")
}

// relayRecords sends a stream's records to another standby, starting at next. It returns when disconnected is closed,
// the stream ends or the records are no longer in memory.
func (s *standby) relayRecords(
	conn net.Conn, disconnected <-chan struct{}, stream *incomingStream, next protocol.Seq,
) error {
	for {
		chunks, appended, err := stream.inbox.chunksFrom(next)
		if err != nil {
			return err
		}
		if appended != nil {
			select {
			case <-appended:
			case <-disconnected:
				return nil
			}
			continue
		}
		n, err := s.opts.Shared.write(chunkedDeadlineWriter{conn, sendTimeout}, recordsFrame(stream.epoch, chunks))
		s.opts.Metrics.relayedBytes.Add(float64(n))
		if err != nil {
			return err
		}
		next = chunks[len(chunks)-1].last + 1
	}
}
