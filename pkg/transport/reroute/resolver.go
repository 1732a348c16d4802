package reroute

import (
	"context"
	"errors"
	"slices"
	"time"

	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/rpc"
)

// probePauses is how long the resolver waits between two probes of the same target; the last
// one is repeated. A new primary serves a few milliseconds after it was named.
var probePauses = []time.Duration{0, 1, 2, 2, 3, 5, 5, 10, 20, 40, 50}

// pausePerMap is the least pause for each other map of this process that looks for its primary. So all of
// them together repeat at most 2,000 probes a second. More would take the CPU from their failover.
const pausePerMap = 500 * time.Microsecond

// probeTimeout bounds one probe, with the connection that it may need.
const probeTimeout = 500 * time.Millisecond

// When requests take a detour.
const (
	// detourAfter is how long the primary cannot be reached until other processes are asked
	// whether they reach it, and pass requests on. A primary that fails is replaced in less.
	detourAfter = 500 * time.Millisecond
	// directEvery is how often the direct way is tried meanwhile.
	directEvery = 3 * time.Second
)

// resolver finds the way to the primary. Its fields belong to Run's goroutine.
type resolver struct {
	*Client
	target  Target
	direct  *candidate // the target; nil: there is none
	detour  *candidate // a process that passes requests on; nil: none is asked
	asked   *candidate // by the last probe
	detours int        // that were tried
	probes  int        // since the target was named, or the route was lost
	probing bool
	cancel  context.CancelFunc // of the probe under way
	results chan probed        // capacity 1
	hurry   wake.Bell          // ends the pause before the probe under way

	unreached time.Time // since when the target cannot be reached directly; zero: it can
}

// probed is the outcome of one probe.
type probed struct {
	node  *candidate // that was asked
	began time.Time
	err   error
}

// Run finds the way to the primary until ctx ends. Then every request that waits ends.
func (c *Client) Run(ctx context.Context) error {
	p := &resolver{Client: c, results: make(chan probed, 1), hurry: wake.NewBell(), cancel: func() {}}
	defer p.stop()
	retry := time.NewTimer(directEvery)
	defer retry.Stop()
	var seen <-chan struct{} // closed when the last view is out of date
	for {
		view, changed := c.look()
		select {
		case <-seen: // it is checked here, because another event may have ended the wait below
			p.probes = 0
			p.hurry.Ring()
		default:
		}
		seen = changed
		if view.Refused != "" {
			c.release()
		}
		p.aim(view.target())
		r := c.route.Load()
		if p.direct != nil && !p.probing && r == nil {
			p.probe(ctx, p.next())
		}
		c.spread.follow(view.InSync)
		select {
		case <-ctx.Done():
			return nil
		case <-changed:
		case <-c.doubts:
			p.probes = 0
		case <-retry.C:
			retry.Reset(directEvery)
			if r != nil && r.detour && !p.probing {
				p.probe(ctx, p.direct)
			}
		case res := <-p.results:
			p.probing = false
			p.landed(res)
		}
	}
}

// aim turns to another target. What is under way to the old one is sent again.
func (p *resolver) aim(t Target) {
	if t == p.target {
		return
	}
	p.leave()
	p.target, p.probes, p.unreached = t, 0, time.Time{}
	if t.Address != "" {
		p.direct = newCandidate(p.connect(t.Address))
	}
}

// leave leaves the present target.
func (p *resolver) leave() {
	p.cancel()
	p.shut(p.route.Load())
	p.drop(&p.direct)
	p.drop(&p.detour)
}

func (p *resolver) drop(n **candidate) {
	if *n != nil {
		p.disconnect((*n).Node)
		*n = nil
	}
}

// next returns the node to ask now: the target, or in turn with it another process, if the
// target cannot be reached from here.
func (p *resolver) next() *candidate {
	if p.unreached.IsZero() || time.Since(p.unreached) < detourAfter || p.asked != p.direct {
		return p.direct
	}
	others := slices.DeleteFunc(p.View().Processes(), func(a string) bool {
		return a == p.target.Address || a == p.options.OwnAddress
	})
	if len(others) == 0 {
		return p.direct
	}
	p.drop(&p.detour)
	p.detour = newCandidate(p.options.Connect(others[p.detours%len(others)], true))
	p.detours++
	return p.detour
}

// probe asks a node whether it serves, after the pause that is due.
func (p *resolver) probe(ctx context.Context, node *candidate) {
	pause := probePauses[min(p.probes, len(probePauses)-1)] * time.Millisecond
	if p.probes > 0 {
		pause = max(pause, time.Duration(p.searching.Load())*pausePerMap)
	}
	p.probes++
	p.probing, p.asked = true, node
	p.searching.Add(1)
	select {
	case <-p.hurry: // it was for an earlier probe
	default:
	}
	ctx, p.cancel = context.WithTimeout(ctx, pause+probeTimeout)
	cancel := p.cancel
	go func() {
		defer cancel()
		defer p.searching.Add(-1)
		err := p.sleep(ctx, pause)
		began := time.Now()
		if err == nil {
			err = node.Serves(ctx)
		}
		p.results <- probed{node, began, err}
	}()
}

// sleep waits for the pause before a probe. A new view ends it early.
func (p *resolver) sleep(ctx context.Context, pause time.Duration) error {
	if pause == 0 {
		return ctx.Err()
	}
	timer := time.NewTimer(pause)
	defer timer.Stop()
	select {
	case <-ctx.Done():
	case <-timer.C:
	case <-p.hurry:
	}
	return ctx.Err()
}

// reached tells whether the other side has answered, whatever it said.
func reached(err error) bool {
	return !errors.Is(err, rpc.ErrNotSent) && !errors.Is(err, rpc.ErrLost) && !errors.Is(err, context.DeadlineExceeded)
}

// landed opens the route if the node serves.
func (p *resolver) landed(res probed) {
	if res.node != p.direct && res.node != p.detour {
		return // of an earlier target
	}
	if res.node == p.direct {
		switch {
		case reached(res.err):
			p.unreached = time.Time{}
		case p.unreached.IsZero():
			p.unreached = res.began
		}
	}
	if res.err != nil {
		return
	}
	old := p.route.Load()
	if old != nil && old.node == res.node {
		return
	}
	p.open(res.node)
	if res.node == p.detour {
		p.options.Log.Warn().Str("primary", p.target.Name).Msg("the primary is not reached: requests go through another process")
	} else if p.detour != nil {
		p.options.Log.Info().Str("primary", p.target.Name).Msg("the primary is reached directly")
		p.drop(&p.detour)
	}
}

// open opens the route and lets the requests go that wait for it.
func (p *resolver) open(node *candidate) {
	p.mu.Lock()
	defer p.mu.Unlock()
	next := &route{target: p.target, node: node, detour: node == p.detour}
	p.probes = 0
	if !p.closed.IsZero() {
		// Before the route is seen: its first answer reports the reopening.
		next.reopening.Store(&Reopening{Target: p.target, Closed: p.closed, Opened: time.Now(), Held: p.waiting.len()})
	}
	p.route.Store(next)
	p.waiting.release()
	p.closed = time.Time{}
}

// stop ends the resolver.
func (p *resolver) stop() {
	p.leave()
	p.Drain()
	p.spread.follow(nil)
	p.Replicas.end()
	p.closing.Wait()
	if p.probing {
		<-p.results
	}
}
