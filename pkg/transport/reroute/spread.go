package reroute

import (
	"context"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
)

const (
	// hedgeDelay is how long a standby may take for a read before the primary is asked as well.
	hedgeDelay = 50 * time.Millisecond
	// standbyBackoff is how long a standby gets no reads after it has failed one, or was late with one.
	standbyBackoff = time.Second
)

// spreader spreads reads evenly over the primary and the standbys in sync.
//
// The choice of the replica does not affect consistency. A standby answers a linearizable read only after the primary
// has confirmed what it must have applied: see "A read at a standby" in section 4 of pkg/protocol/DESIGN.md. So a list
// of standbys that is out of date can cost time, but cannot cause a stale read.
//
// But a standby must not make reads fail or hang, and a frozen standby stays in the view for a while. A plain timeout
// would be either too long for the caller, or too short for a busy standby. So reads are hedged. If a standby has not
// answered after hedgeDelay, the primary is asked as well, and the first answer counts. If a standby fails, the primary
// is asked at once. Such a standby then gets no reads for standbyBackoff, after which a single read tests it. A late
// standby is not blamed if the primary was slow, too: otherwise one stall of the primary would move all reads to it.
//
// The further pages of a long read go to the replica that answered the first one, because it keeps that state.
//
// Only the resolver's goroutine replaces the list of standbys. Reads run on the goroutines of their callers, and never
// hold mu while they wait for a replica.
type spreader struct {
	client  *Client
	enabled atomic.Bool

	mu       sync.Mutex // guards standbys, and the skipUntil of each
	standbys []*standby
}

// standby is a replica that gets reads, for as long as it is in sync in one epoch.
type standby struct {
	Target
	node      Node
	skipUntil time.Time // the end of its backoff; zero if it has answered a read since, or never had one
}

func (s *standby) is(t Target) bool { return s.Target == t }

// setStandbys replaces the list of standbys in sync. It keeps the connection and the backoff of those that stay. It
// disconnects the others, so their reads in flight go to the primary.
func (s *spreader) setStandbys(targets []Target) {
	if slices.EqualFunc(s.standbys, targets, (*standby).is) { // Only this goroutine writes the list, so it needs no lock.
		return
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	previous := s.standbys
	s.standbys = make([]*standby, len(targets))
	for i, t := range targets {
		if k := slices.IndexFunc(previous, func(old *standby) bool { return old.is(t) }); k >= 0 {
			s.standbys[i] = previous[k]
		} else {
			s.standbys[i] = &standby{Target: t, node: s.client.connect(t.Address)}
		}
	}
	for _, old := range previous {
		if !slices.Contains(s.standbys, old) {
			s.client.disconnect(old.node)
		}
	}
}

// read reads one page from any replica in sync.
func (s *spreader) read(ctx context.Context, req *kv.RangeRequest) (res *kv.RangeResult, err error) {
	if chosen := s.choose(req); chosen == nil {
		res, err = s.client.rangeAtPrimary(ctx, req)
	} else {
		res, err = s.readHedged(ctx, chosen, req)
	}
	if err == nil {
		res.SetPageReader(req, s.client.Range)
	}
	return res, err
}

// choose returns the standby for a read, or nil for the primary.
func (s *spreader) choose(req *kv.RangeRequest) *standby {
	s.mu.Lock()
	defer s.mu.Unlock()
	if req.Node != "" && req.Node != kv.Uncounted { // A further page names the replica of the page before.
		if i := slices.IndexFunc(s.standbys, func(other *standby) bool { return other.Name == req.Node }); i >= 0 {
			return s.standbys[i]
		}
		return nil
	}
	now := time.Now()
	eligible := make([]*standby, 1, 8) // The first element is nil, and stands for the primary.
	for _, other := range s.standbys {
		if other.skipUntil.Before(now) {
			eligible = append(eligible, other)
		}
	}
	chosen := eligible[rand.IntN(len(eligible))]
	if chosen != nil && !chosen.skipUntil.IsZero() {
		chosen.skipUntil = now.Add(standbyBackoff) // This read tests the standby. Others avoid it until that succeeds.
	}
	return chosen
}

// hedgeResult is the primary's answer to a read for which a standby was late.
type hedgeResult struct {
	res  *kv.RangeResult
	err  error
	took time.Duration
}

// readHedged reads from a standby, and from the primary if the standby fails or is late.
func (s *spreader) readHedged(ctx context.Context, chosen *standby, req *kv.RangeRequest) (*kv.RangeResult, error) {
	start := time.Now()
	standbyCtx, cancelStandby := context.WithCancel(ctx)
	defer cancelStandby()
	readAtPrimary := func() (*kv.RangeResult, error) {
		ctx, cancel := context.WithDeadline(ctx, start.Add(s.client.RequestTimeout()))
		defer cancel()
		return s.client.rangeAtPrimary(ctx, req)
	}
	hedgeDone := make(chan hedgeResult, 1)
	hedgeTimer := time.AfterFunc(hedgeDelay, func() {
		hedgedAt := time.Now()
		res, err := readAtPrimary()
		cancelStandby()
		hedgeDone <- hedgeResult{res: res, err: err, took: time.Since(hedgedAt)}
	})

	res, err := chosen.node.Range(standbyCtx, req)
	hedged := !hedgeTimer.Stop()
	if err == nil || isFinal(err) {
		if hedged {
			// The primary's page is not needed, but its memory must be freed. This goroutine ends within the hold.
			go func() {
				if hedge := <-hedgeDone; hedge.res != nil {
					hedge.res.Close()
				}
			}()
		}
		if err == nil {
			s.client.noteRevision(res.Revision)
			s.setSkipUntil(chosen, time.Time{})
		}
		return res, err
	}

	// The standby has no answer. That is not its fault if the caller has given up.
	if ctx.Err() == nil {
		s.client.options.Resent(chosen.Name)
	}
	if !hedged {
		if ctx.Err() == nil {
			s.setSkipUntil(chosen, time.Now().Add(standbyBackoff))
		}
		return readAtPrimary()
	}
	hedge := <-hedgeDone
	if hedge.took < hedgeDelay && hedge.err == nil {
		s.setSkipUntil(chosen, time.Now().Add(standbyBackoff))
	}
	return hedge.res, hedge.err
}

func (s *spreader) setSkipUntil(chosen *standby, until time.Time) {
	s.mu.Lock()
	defer s.mu.Unlock()
	chosen.skipUntil = until
}

// isFinal reports whether err is about the request and not about the replica, so that asking another replica is no use.
func isFinal(err error) bool {
	code := problem.CodeOf(err)
	return code != "" && !code.Meaning().Retryable && code != problem.OutcomeUnknown
}
