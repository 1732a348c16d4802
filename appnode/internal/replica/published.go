package replica

import (
	"context"
	"slices"
	"sync/atomic"
	"time"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/store"
)

// published is the state that clients read, and what they watch.
type published struct {
	opts *Options
	core *core
	// view is every record up to the commit seq, as far as it has been applied. Never nil.
	// It changes under the lock of the core.
	view     atomic.Pointer[store.View]
	notifier *notifier // has its own lock

	started   time.Time
	recovered protocol.Seq // the last record of the journal at the start

	// The lock of the core guards the fields below.
	waiting []stateWait // readers that wait for a state
	history int64       // what it takes, in bytes
}

// show publishes a state.
func (p *published) show(core *locked, view *store.View) {
	p.opts.Siblings.changes.Add(1)
	p.view.Store(view)
	p.notifier.ring()
	_, history := view.History()
	p.opts.Siblings.history.Add(history - p.history)
	p.history = history
	p.wakeReaders(core)
}

// header returns what an answer from a state begins with.
func (p *published) header(view *store.View) kv.Header {
	h := view.Header()
	h.Node = p.opts.Name
	return h
}

// stateWait is a reader that waits for a state.
type stateWait struct {
	ready func(*store.View) bool
	done  chan struct{}
}

// awaitSeq waits until a record is applied, and tells whether it is.
func (p *published) awaitSeq(ctx context.Context, seq protocol.Seq, limit time.Duration) bool {
	return p.await(ctx, limit, func(v *store.View) bool { return v.Position().Seq >= seq })
}

// awaitStart waits, for a time after the start, until the records that the journal had are applied.
// Before, only the primary knows which of them are committed.
func (p *published) awaitStart(ctx context.Context) {
	if left := startWait - time.Since(p.started); left > 0 {
		p.awaitSeq(ctx, p.recovered, left)
	}
}

// await waits until the published state is ready, and tells whether it is.
func (p *published) await(ctx context.Context, limit time.Duration, ready func(*store.View) bool) bool {
	if ready(p.view.Load()) {
		return true
	}
	w := stateWait{ready, make(chan struct{})}
	core := p.core.lock()
	if core.closed || ready(p.view.Load()) {
		core.unlock()
		return ready(p.view.Load())
	}
	p.waiting = append(p.waiting, w)
	core.unlock()
	timer := time.NewTimer(limit)
	defer timer.Stop()
	select {
	case <-w.done:
		return ready(p.view.Load())
	case <-ctx.Done():
	case <-timer.C:
	}
	core = p.core.lock()
	defer core.unlock()
	p.waiting = slices.DeleteFunc(p.waiting, func(o stateWait) bool { return o.done == w.done })
	return false
}

// wakeReaders wakes those whose state is published.
func (p *published) wakeReaders(_ *locked) {
	if len(p.waiting) == 0 {
		return
	}
	view := p.view.Load()
	p.waiting = slices.DeleteFunc(p.waiting, func(w stateWait) bool {
		if !w.ready(view) {
			return false
		}
		close(w.done)
		return true
	})
}

// close ends every wait for a state, after the end of the replica.
func (p *published) close(_ *locked) {
	for _, w := range p.waiting {
		close(w.done)
	}
	p.waiting = nil
	p.opts.Siblings.history.Add(-p.history)
	p.opts.Siblings.replicas.Add(-1)
}
