package routing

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
	// hedgeDelay is how long a standby read may take before it is also sent to the primary.
	hedgeDelay = 50 * time.Millisecond
	// standbyBackoff is how long a standby is skipped after a failed or slow read.
	standbyBackoff = time.Second
)

// spreader balances reads evenly across the primary and the in-sync standbys.
//
// The choice of replica does not affect consistency, because a standby serves a linearizable read only after obtaining
// a read index from the primary: see "Reads on a standby" in PROTOCOL.md. An outdated standby
// list can add latency but cannot cause a stale read.
//
// A standby must not make reads fail or hang, however, and a frozen standby remains in the topology for a while. Any
// fixed timeout would be too long for the caller or too short for a busy standby, so reads are hedged. If the standby
// has not responded within hedgeDelay, the read is also sent to the primary and the first response wins. If the standby
// fails, the primary is tried immediately. Such a standby is skipped for standbyBackoff, after which a single read
// probes it. A slow standby is not penalized if the primary was also slow, or one primary stall would shift all reads
// to the primary.
//
// Continuation pages go to the replica that served the first page, because it retains that state.
//
// Only the resolver goroutine replaces the standby list. Reads run on their callers' goroutines and never hold mu while
// waiting for a replica.
type spreader struct {
	client  *Client
	enabled atomic.Bool

	mu       sync.Mutex // guards standbys and their skipUntil
	standbys []*standby
}

// standby is a replica that receives reads while it remains in sync within one epoch.
type standby struct {
	Target
	node      Node
	skipUntil time.Time // end of the backoff; zero if there was none or a read has since succeeded
}

func (s *standby) matches(t Target) bool { return s.Target == t }

// setStandbys replaces the list of in-sync standbys. Those that remain keep their connection and backoff. The rest are
// disconnected, so their in-flight reads fall back to the primary.
func (s *spreader) setStandbys(targets []Target) {
	if slices.EqualFunc(s.standbys, targets, (*standby).matches) { // No lock: only this goroutine writes the list.
		return
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	previous := s.standbys
	s.standbys = make([]*standby, len(targets))
	for i, t := range targets {
		if k := slices.IndexFunc(previous, func(old *standby) bool { return old.matches(t) }); k >= 0 {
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

// read reads one page from any in-sync replica.
func (s *spreader) read(ctx context.Context, req *kv.RangeRequest) (res *kv.RangeResult, err error) {
	if replica := s.choose(req); replica == nil {
		res, err = s.client.rangeAtPrimary(ctx, req)
	} else {
		res, err = s.readHedged(ctx, replica, req)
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
	if req.Node != "" { // A continuation page is pinned to the previous page's replica.
		if i := slices.IndexFunc(s.standbys, func(other *standby) bool { return other.Name == req.Node }); i >= 0 {
			return s.standbys[i]
		}
		return nil
	}
	now := time.Now()
	eligible := make([]*standby, 1, 8) // The nil first element represents the primary.
	for _, other := range s.standbys {
		if other.skipUntil.Before(now) {
			eligible = append(eligible, other)
		}
	}
	replica := eligible[rand.IntN(len(eligible))]
	if replica != nil && !replica.skipUntil.IsZero() {
		replica.skipUntil = now.Add(standbyBackoff) // This read is the probe. Others skip the standby until it succeeds.
	}
	return replica
}

// hedgeResult is the primary's response to a hedged read.
type hedgeResult struct {
	res     *kv.RangeResult
	err     error
	latency time.Duration
}

// readHedged reads from a standby, and also from the primary if the standby fails or is slow.
func (s *spreader) readHedged(ctx context.Context, replica *standby, req *kv.RangeRequest) (*kv.RangeResult, error) {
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
		hedgeDone <- hedgeResult{res: res, err: err, latency: time.Since(hedgedAt)}
	})

	res, err := replica.node.Range(standbyCtx, req)
	hedged := !hedgeTimer.Stop()
	if err == nil || isFinal(err) {
		if hedged {
			// Release the primary's unused page. This goroutine exits within the request timeout.
			go func() {
				if hedge := <-hedgeDone; hedge.res != nil {
					hedge.res.Close()
				}
			}()
		}
		if err == nil {
			s.client.observeRevision(res.Revision)
			s.setSkipUntil(replica, time.Time{})
		}
		return res, err
	}

	// The standby did not serve the read. Do not penalize it if the caller gave up.
	if ctx.Err() == nil {
		s.client.options.OnFallback(replica.Name)
	}
	if !hedged {
		if ctx.Err() == nil {
			s.setSkipUntil(replica, time.Now().Add(standbyBackoff))
		}
		return readAtPrimary()
	}

	hedge := <-hedgeDone
	if hedge.latency < hedgeDelay && hedge.err == nil {
		s.setSkipUntil(replica, time.Now().Add(standbyBackoff))
	}
	return hedge.res, hedge.err
}

func (s *spreader) setSkipUntil(replica *standby, until time.Time) {
	s.mu.Lock()
	defer s.mu.Unlock()
	replica.skipUntil = until
}

// isFinal reports whether err concerns the request rather than the replica, so that retrying elsewhere would not help.
func isFinal(err error) bool {
	code := problem.CodeOf(err)
	return code != "" && !code.Meaning().Retryable && code != problem.OutcomeUnknown
}
