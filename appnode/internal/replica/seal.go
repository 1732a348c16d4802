package replica

import (
	"context"
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
)

// sealRequest asks this primary to hand over to a standby. The writer carries it out
// between two batches, so that no batch is half judged.
type sealRequest struct {
	epoch protocol.Epoch
	to    protocol.UUID
	asked bool            // of the core
	done  chan sealResult // capacity 1
}

type sealResult struct {
	position protocol.Position
	err      error
}

// trySeal carries out a request to seal, and tells whether the writer must pause. The writer calls it
// between two batches.
func (g *ownEpoch) trySeal(core *locked) (sealed bool) {
	q := g.seal
	if q == nil || q.asked {
		return core.Primary().Sealed()
	}
	q.asked = true
	if err := core.Primary().Seal(q.epoch, q.to, time.Now()); err != nil {
		g.endSeal(sealResult{err: err})
	} else if g.opened == nil {
		g.opened = make(chan struct{})
	}
	g.core.wake.Ring()
	return core.Primary().Sealed()
}

// requestSeal hands the writer a request to seal.
func (l *primary) requestSeal(q *sealRequest) error {
	core := l.core.lock()
	defer core.unlock()
	switch g := l.current; {
	case g == nil || !core.Serving():
		return core.notServing()
	case g.seal != nil:
		return problem.Errorf(problem.StaleVersion, "%s is being sealed already: wait until that is done", l.opts.Name)
	default:
		g.seal = q
		g.wake.Ring()
		return nil
	}
}

// cancelSeal forgets a request that its caller no longer waits for.
func (l *primary) cancelSeal(q *sealRequest) {
	core := l.core.lock()
	defer core.unlock()
	if l.current != nil && l.current.seal == q {
		l.current.seal = nil
	}
}

// sealFor has the primary of an epoch seal, and returns the position up to which
// everything is committed.
func (l *primary) sealFor(ctx context.Context, epoch protocol.Epoch, to protocol.UUID) (protocol.Position, error) {
	q := &sealRequest{epoch: epoch, to: to, done: make(chan sealResult, 1)}
	if err := l.requestSeal(q); err != nil {
		return protocol.Position{}, err
	}
	select {
	case res := <-q.done:
		return res.position, res.err
	case <-ctx.Done():
		l.cancelSeal(q)
		return protocol.Position{}, problem.Errorf(problem.Overloaded, "%s did not seal in time", l.opts.Name)
	}
}

// sealed answers the request to seal: everything is committed.
func (l *primary) sealed(at protocol.Position) {
	core := l.core.lock()
	if l.current != nil {
		l.current.endSeal(sealResult{position: at})
	}
	core.unlock()
	l.opts.Log.Info().Stringer("position", at).Msg("sealed, everything is committed")
}

// reopen ends a seal: reads and writes go on.
func (l *primary) reopen() {
	core := l.core.lock()
	defer core.unlock()
	if l.current != nil {
		l.current.unseal(core, problem.Errorf(problem.StaleVersion, "%s has reopened", l.opts.Name))
		l.current.wake.Ring()
	}
}

// unseal ends the wait for the seal and under it.
func (g *ownEpoch) unseal(_ *locked, why error) {
	g.endSeal(sealResult{err: why})
	if g.opened != nil {
		close(g.opened)
		g.opened = nil
		g.leases.skip(time.Now()) // no lease could be renewed
	}
}

func (g *ownEpoch) endSeal(res sealResult) {
	if g.seal != nil {
		g.seal.done <- res
		g.seal = nil
	}
}

// lockOpen takes the lock as soon as no seal is in the way, or ctx has ended.
func (l *primary) lockOpen(ctx context.Context) *locked {
	for {
		core := l.core.lock()
		if l.current == nil || l.current.opened == nil || ctx.Err() != nil {
			return core
		}
		opened := l.current.opened
		core.unlock()
		select {
		case <-opened:
		case <-ctx.Done():
		}
	}
}
