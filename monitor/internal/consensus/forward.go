package consensus

import (
	"cmp"
	"context"
	"errors"
	"net/http"
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/httpx"
	"understudy.example/pkg/transport/wire"
)

const (
	// leaderTimeout bounds the wait for an election, during which the leader is polled every leaderPollInterval.
	leaderTimeout      = time.Second
	leaderPollInterval = 10 * time.Millisecond
	// maxSenderBytes limits the description of a forwarded request's sender, in bytes.
	maxSenderBytes = 200
)

// AtLeader returns a handler that runs next if this monitor is the leader, and otherwise forwards the request to the
// leader.
//
// An admin request can be sent to any monitor, but must take effect at most once: a duplicate switchover would move the
// primary again. Admin requests carry no IDs that a leader could use for deduplication, so it is unsafe to retry on
// every error until some leader responds. Instead:
//   - A request makes at most one hop. Forwarding sets [wire.HeaderForwarded], and a monitor that is not the leader
//     rejects requests with that header. Two monitors that each believe the other to be the leader therefore cannot
//     create a forwarding loop.
//   - A request is retried only if no leader can have acted on it, because it is read-only or the attempt failed before
//     it was sent. [httpx.Forward] returns an error in exactly these cases. If the connection breaks later, the client
//     receives outcome_unknown and the operator decides.
//   - A request expires. [httpx.Forward] sets a deadline on the leader's own clock, so a leader that was suspended does
//     not execute a request long after its sender has given up.
//
// leaderTimeout covers the wait for a leader and all attempts to reach it, but does not interrupt an attempt in
// progress. Everything runs in the request's goroutine, with no locks held.
//
// Leadership can still be lost just before next runs. [Store.Apply] then fails, and the request is not retried.
func (m *Membership) AtLeader(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		forwardedFor := r.Header.Get(wire.HeaderForwarded)
		if !m.Store.IsLeader() {
			// Buffer the body, because a retry or next may need to read it again.
			body, err := httpx.ReadBody(w, r, wire.MaxAdminRequest, nil)
			if err != nil {
				httpx.WriteError(w, err)
				return
			}
			r.Body = httpx.BufferedBody(body)
			if done := m.forward(w, r, forwardedFor); done {
				return
			}
		}
		if forwardedFor != "" {
			r.RemoteAddr = protocol.SanitizeLine(forwardedFor, maxSenderBytes) // Attribute the request to its original sender.
		}
		next.ServeHTTP(w, r)
	})
}

// forward sends r to the leader and writes the response or an error to w. forwardedFor is the value of r's
// [wire.HeaderForwarded] header. If this monitor becomes the leader in the meantime, forward writes nothing and returns
// false.
func (m *Membership) forward(w http.ResponseWriter, r *http.Request, forwardedFor string) (done bool) {
	out := r.Clone(r.Context())
	out.Header.Set(wire.HeaderForwarded, r.RemoteAddr+" through "+m.Name)
	ctx, cancel := context.WithTimeout(r.Context(), leaderTimeout)
	defer cancel()
	for {
		address, ok := m.awaitLeader(ctx)
		switch {
		case m.Store.IsLeader():
			return false
		case !ok && m.CheckJoined() != nil:
			httpx.WriteError(w, problem.Errorf(problem.NoLeader, "%s", problem.Text(m.CheckJoined())))
			return true
		case !ok:
			httpx.WriteError(w, problem.Errorf(problem.NoLeader, "%s cannot reach a leader: %v", m.Name,
				cmp.Or(m.checkQuorumHasLogs(), m.checkElectable(),
					errors.New("wait for an election, or check that a quorum of monitors is running and connected"))))
			return true
		case forwardedFor != "":
			httpx.WriteError(w, problem.Errorf(problem.NoLeader, "%s is no longer the leader: retry the request", m.Name))
			return true
		}
		if httpx.Forward(m.client, w, out, address, httpx.ClockTimeout) == nil {
			return true
		}
		// No leader has acted on the request, so it is safe to retry. awaitLeader terminates the loop once ctx is done.
		_ = wake.Sleep(ctx, leaderPollInterval)
	}
}

// awaitLeader waits until a peer is known to be the leader or this monitor is ready to lead. ok is false if ctx is
// done.
func (m *Membership) awaitLeader(ctx context.Context) (address string, ok bool) {
	for {
		address = m.Store.leaderAddress()
		if m.Store.IsLeader() || (address != "" && m.Store.LeaderName() != m.Name) {
			return address, ctx.Err() == nil
		}
		if wake.Sleep(ctx, leaderPollInterval) != nil {
			return "", false
		}
	}
}
