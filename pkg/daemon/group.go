package daemon

import (
	"context"
	"errors"
	"fmt"
	"sync"

	"github.com/rs/zerolog"
)

// Group runs a daemon's long-lived goroutines under a shared context and waits for them. The first error cancels them
// all. It is safe for concurrent use, but Go must not be called after Wait has returned.
type Group struct {
	ctx    context.Context
	cancel context.CancelFunc
	log    zerolog.Logger
	wg     sync.WaitGroup

	failOnce sync.Once
	err      error // first error; written once under failOnce, read after wg.Wait
}

// NewGroup returns an empty Group. Its context is canceled with ctx, by Stop, or on the first error.
func NewGroup(ctx context.Context, log zerolog.Logger) *Group {
	g := &Group{log: log}
	g.ctx, g.cancel = context.WithCancel(ctx)
	return g
}

// Context returns the context shared by the group's goroutines.
func (g *Group) Context() context.Context { return g.ctx }

// Go runs fn in a goroutine. If fn returns an error, the group stops and Wait returns the error prefixed with name.
// Context errors are ignored once the group has stopped. A nil return does not affect the other goroutines.
func (g *Group) Go(name string, fn func(ctx context.Context) error) {
	g.log.Debug().Str("goroutine", name).Msg("goroutine started")
	g.wg.Go(func() {
		err := fn(g.ctx)
		g.log.Debug().Str("goroutine", name).Msg("goroutine exited")
		if err == nil || (g.ctx.Err() != nil && isContextError(err)) {
			return
		}
		g.failOnce.Do(func() {
			g.err = fmt.Errorf("%s: %w", name, err)
			g.cancel()
		})
	})
}

// Stop cancels the group's context without waiting.
func (g *Group) Stop() { g.cancel() }

// Wait blocks until all goroutines have exited and returns the first error.
func (g *Group) Wait() error {
	g.wg.Wait()
	g.cancel()
	return g.err
}

// IgnoreShutdown returns nil if err was caused by the end of ctx, and err otherwise. A signal that interrupts a
// daemon's startup is not a failure.
func IgnoreShutdown(ctx context.Context, err error) error {
	if ctx.Err() != nil && isContextError(err) {
		return nil
	}
	return err
}

func isContextError(err error) bool {
	return errors.Is(err, context.Canceled) || errors.Is(err, context.DeadlineExceeded)
}
