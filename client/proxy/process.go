package proxy

import (
	"context"
	"time"
)

// delayShutdown waits for the shutdown delay, unless it is skipped or ctx is done. It cannot return early when no
// connection is open, because a stopping application may still open one to release its locks.
func (p *proxy) delayShutdown(ctx context.Context) {
	if p.ShutdownDelay == 0 {
		return
	}

	p.Log.Info().Stringer("delay", p.ShutdownDelay).Msg("delaying shutdown: send the signal again to stop now")
	select {
	case <-time.After(p.ShutdownDelay):
	case <-p.SkipDelay:
	case <-ctx.Done():
	}
}
