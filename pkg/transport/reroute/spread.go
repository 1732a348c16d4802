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
	// patience is how long a standby may take for a read before the primary is asked as well.
	patience = 50 * time.Millisecond
	// restFor is how long a standby that left a read to the primary gets no more. Then one read tries it.
	restFor = time.Second
)

// spread are the standbys that answer reads as the primary does. Each answers only what the primary has
// confirmed after the read arrived, so that it makes no difference which replica is asked.
type spread struct {
	client *Client
	on     atomic.Bool

	mu       sync.Mutex // guards standbys
	standbys []*standby
}

// standby is a replica that reads are sent to, for as long as it is in sync in one epoch.
type standby struct {
	Target
	node  Node
	rests time.Time // it gets no reads until then; zero: it does. The mutex of the spread guards it
}

func (b *standby) is(t Target) bool { return b.Target == t }

// follow takes a new set of standbys in sync. What is under way to one that has left it is sent elsewhere.
func (s *spread) follow(targets []Target) {
	if slices.EqualFunc(s.standbys, targets, (*standby).is) { // only the resolver replaces them
		return
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	before := s.standbys
	s.standbys = make([]*standby, len(targets))
	for i, t := range targets {
		if k := slices.IndexFunc(before, func(b *standby) bool { return b.is(t) }); k >= 0 {
			s.standbys[i] = before[k]
		} else {
			s.standbys[i] = &standby{Target: t, node: s.client.connect(t.Address)}
		}
	}
	for _, b := range before {
		if !slices.Contains(s.standbys, b) {
			s.client.disconnect(b.node)
		}
	}
}

// choose returns the standby that a read is sent to; nil: the primary has it.
func (s *spread) choose(r *kv.RangeRequest) *standby {
	s.mu.Lock()
	defer s.mu.Unlock()
	if r.Node != "" && r.Node != kv.Uncounted { // a further page: that replica has the state
		if i := slices.IndexFunc(s.standbys, func(b *standby) bool { return b.Name == r.Node }); i >= 0 {
			return s.standbys[i]
		}
		return nil
	}
	now := time.Now()
	ready := make([]*standby, 1, 8) // the first is the primary
	for _, b := range s.standbys {
		if b.rests.Before(now) {
			ready = append(ready, b)
		}
	}
	b := ready[rand.IntN(len(ready))]
	if b != nil && !b.rests.IsZero() {
		b.rests = now.Add(restFor) // one read tries it
	}
	return b
}

// rest sets until when a standby gets no reads.
func (s *spread) rest(b *standby, until time.Time) {
	s.mu.Lock()
	defer s.mu.Unlock()
	b.rests = until
}

// read has any replica in sync answer a read. The one that has answered a page gets the next one.
func (s *spread) read(ctx context.Context, r *kv.RangeRequest) (res *kv.RangeResult, err error) {
	if to := s.choose(r); to == nil {
		res, err = s.client.rangeAtPrimary(ctx, r)
	} else {
		res, err = s.ask(ctx, to, r)
	}
	if err == nil {
		res.ReadOn(r, s.client.Range)
	}
	return res, err
}

// reply is the primary's, asked because a standby was late.
type reply struct {
	res  *kv.RangeResult
	err  error
	took time.Duration
}

// ask asks a standby, and the primary as well once the answer is late: the first answer
// counts. Where the standby has none the primary is asked at once. If the primary took as
// long, being late says nothing of the standby; nor does it if the request is not valid.
func (s *spread) ask(ctx context.Context, to *standby, r *kv.RangeRequest) (*kv.RangeResult, error) {
	caller, began := ctx, time.Now()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	primary := func() (*kv.RangeResult, error) {
		ctx, cancel := context.WithDeadline(caller, began.Add(s.client.Hold()))
		defer cancel()
		return s.client.rangeAtPrimary(ctx, r)
	}
	second := make(chan reply, 1)
	late := time.AfterFunc(patience, func() {
		asked := time.Now()
		res, err := primary()
		cancel() // the standby need not answer any more
		second <- reply{res, err, time.Since(asked)}
	})
	res, err := to.node.Range(ctx, r)
	alone := late.Stop() // the primary was not asked
	if err == nil || conclusive(err) {
		if !alone {
			go func() { // it ends within the hold
				if other := <-second; other.res != nil {
					other.res.Close()
				}
			}()
		}
		if err == nil {
			s.client.saw(&res.Header)
			s.rest(to, time.Time{})
		}
		return res, err
	}
	if caller.Err() == nil {
		s.client.options.Resent(to.Name)
	}
	if alone {
		if caller.Err() == nil {
			s.rest(to, time.Now().Add(restFor))
		}
		return primary()
	}
	other := <-second
	if other.took < patience && other.err == nil {
		s.rest(to, time.Now().Add(restFor))
	}
	return other.res, other.err
}

// conclusive tells whether an error is about the request, and not about the standby.
func conclusive(err error) bool {
	code := problem.CodeOf(err)
	return code != "" && !code.Meaning().Retryable && code != problem.OutcomeUnknown
}
