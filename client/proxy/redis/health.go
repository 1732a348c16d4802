package redis

import (
	"context"
	"strings"
	"sync"
	"time"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/sys/wake"
)

// probeInterval is how often the proxy reads a key on behalf of PING.
const probeInterval = time.Second

var errUnresponsive = failuref(codeUnavailable, "no primary has responded within the proxy's --timeout")

// health records whether reads are failing, so that PING need not wait for the cluster. It is safe for concurrent use.
type health struct {
	mu          sync.Mutex // guards the fields below
	lastSuccess time.Time  // when the latest successful probe began
	err         error
}

// Probe keeps the reply to PING current until ctx is done. Its reads wait for a primary as a client's do, so they outlast
// a failover.
func (s *Server) Probe(ctx context.Context) {
	for ctx.Err() == nil {
		start := time.Now()
		err := s.probe(ctx)
		if ctx.Err() == nil {
			s.health.record(start, err)
		}

		// After a timeout, the next probe is already waiting when a primary returns.
		_ = wake.Sleep(ctx, probeInterval-time.Since(start))
	}
}

func (s *Server) probe(ctx context.Context) error {
	id, err := s.FindMap(ctx, s.HomeMap)
	if err != nil {
		return err
	}

	res, err := s.Service.Range(ctx, &kv.RangeRequest{Map: id, Key: "\x00", Uncounted: true}) // Any key will do.
	if err == nil {
		res.Close()
	}
	return err
}

// record notes the outcome of a request that began at start. It ignores a failure if a later read has succeeded, because
// only writes are affected then.
func (h *health) record(start time.Time, err error) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if start.Before(h.lastSuccess) {
		return
	}

	h.err = err
	if err == nil {
		h.lastSuccess = start
	}
}

// check returns the error with which a read would fail, or nil.
func (h *health) check() error {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.err
}

// handlePing responds to a PING outside a transaction.
func (c *conn) handlePing(args []string) {
	err := c.server.health.check()
	switch {
	case len(args) > 2:
		c.respond(wrongArity("ping"))

	case err != nil:
		// A pool that tests its connections first sends no other command that could be counted.
		r := replyForError(err)
		c.server.OnCommand(isServiceFailure(r), 0)
		c.respond(r)

	case c.isRestrictedSubscriber():
		c.respond([]reply{"pong", strings.Join(args[1:], "")})
	default:
		c.respond(ping(&call{args: args}))
	}
}

func ping(c *call) reply {
	switch len(c.args) {
	case 1:
		return status("PONG")
	case 2:
		return c.args[1]
	}
	return wrongArity("ping")
}
