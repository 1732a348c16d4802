package server

import (
	"context"
	"time"

	"understudy.example/pkg/sys/logs"
	"understudy.example/pkg/sys/wake"
)

// Applications that leak connections rely on Redis's setting timeout, which is usually in a file that we do not get. At
// the limit of connections, a new client therefore displaces an idle one. Libraries reconnect if they use it again.

const (
	// minDisplacedIdleTime is how long a client must have been idle to be displaced.
	minDisplacedIdleTime = time.Minute
	// maxDisplacedClients limits the clients that one login displaces. One usually suffices, but the limit of connections
	// falls while other callers use theirs. A login that fails for another reason must not close all idle connections.
	maxDisplacedClients = 4
	// idleTimeoutInterval is how often the setting timeout is enforced.
	idleTimeoutInterval = time.Second
)

// admitDisplacing charges a connection that has logged in to its caller, if necessary in place of an idle one.
func (s *Server) admitDisplacing(ctx context.Context, admit func(context.Context) error) error {
	s.admitting.Lock() // Otherwise, concurrent logins could keep taking the places that this one has freed.
	defer s.admitting.Unlock()

	err := admit(ctx)
	for displaced := 0; err != nil && displaced < maxDisplacedClients; displaced++ {
		idlest := s.clients.findIdlest()
		if idlest == nil {
			break
		}

		if idlest.closeIf(clientStatus.isDisplaceable) {
			s.options.Log.Warn().Func(logs.Sampled()).Str("address", idlest.out.socket.address).
				Msg("closing idle Redis connection to admit another: the application may leak connections")
		}
		err = admit(ctx)
	}
	return err
}

// startIdleTimeout enforces the setting timeout from now on. Only a connection may call it.
func (s *Server) startIdleTimeout() {
	s.idleTimeout.Do(func() {
		s.running.Go(func() {
			for wake.Sleep(s.draining, idleTimeoutInterval) == nil {
				if seconds := s.settings.idleSeconds.Load(); seconds > 0 {
					s.clients.closeIdle(time.Duration(seconds) * time.Second)
				}
			}
		})
	})
}

// isIdleFor reports whether the client has been idle for longer than d. Some clients are silent by design, and never are.
func (s clientStatus) isIdleFor(d time.Duration) bool {
	return !s.isSubscriber && !s.isMonitoring && time.Since(s.since) > d
}

// isDisplaceable spares the clients that would reconnect without noticing that they have lost their state. The result
// could be an EXEC without its condition, or a cache that is never invalidated.
func (s clientStatus) isDisplaceable() bool {
	hasState := s.inTransaction || s.isWatching || s.isTracking || s.isRedirectTarget
	return s.loggedIn && !hasState && s.isIdleFor(minDisplacedIdleTime)
}

// findIdlest returns the displaceable client that has been idle for longest, or nil.
func (t *clientTable) findIdlest() (idlest *clientEntry) {
	var since time.Time
	for _, e := range t.all() {
		s := e.currentStatus()
		if s.isDisplaceable() && e.isWaiting() && (idlest == nil || s.since.Before(since)) {
			idlest, since = e, s.since
		}
	}
	return idlest
}

func (t *clientTable) closeIdle(timeout time.Duration) {
	for _, e := range t.all() {
		e.closeIf(func(s clientStatus) bool { return s.isIdleFor(timeout) })
	}
}

// isWaiting reports whether the client has all its replies, and the connection waits for its next command. That excludes
// a client that is blocked, or whose command waits out an outage.
func (e *clientEntry) isWaiting() bool { return e.awaitsInput.Load() && e.out.unsent().bytes == 0 }

// closeIf closes the connection if it is waiting, and its status matches. A command that arrives concurrently is either
// served or not executed, because only one side can clear awaitsInput.
func (e *clientEntry) closeIf(matches func(clientStatus) bool) (closed bool) {
	e.mu.Lock() // Until it is released, the connection cannot begin to wait with another status.
	closed = matches(e.statusLocked()) && e.isWaiting() && e.awaitsInput.CompareAndSwap(true, false)
	e.mu.Unlock()

	if closed {
		e.disconnect()
	}
	return closed
}
