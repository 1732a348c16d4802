package daemon

import (
	"context"
	"errors"
	"fmt"
	"sync"

	"github.com/rs/zerolog"
)

// Group runs a daemon's long-lived goroutines with one context, and waits for them. The first
// error stops all of them. Its methods may be called concurrently, but Go must not be called
// after Wait has returned.
type Group struct {
	ctx    context.Context
	cancel context.CancelFunc
	log    zerolog.Logger
	wg     sync.WaitGroup

	failOnce sync.Once
	err      error // the first error; written once under failOnce, and read after wg.Wait
}

// NewGroup returns an empty group. Its context ends with ctx, with Stop, or with the first
// error.
func NewGroup(ctx context.Context, log zerolog.Logger) *Group {
	g := &Group{log: log}
	g.ctx, g.cancel = context.WithCancel(ctx)
	return g
}

// Context returns the context that the group's goroutines share.
func (g *Group) Context() context.Context { return g.ctx }

// Go runs fn in a goroutine. If fn returns an error, the group stops, and Wait returns the error with name in front. A
// context error is ignored once the group has stopped. If fn returns nil, the other goroutines go on.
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

// Stop cancels the context of all goroutines. It does not wait.
func (g *Group) Stop() { g.cancel() }

// Wait waits until all goroutines have ended, and returns the first error.
func (g *Group) Wait() error {
	g.wg.Wait()
	g.cancel()
	return g.err
}

func isContextError(err error) bool {
	return errors.Is(err, context.Canceled) || errors.Is(err, context.DeadlineExceeded)
}
