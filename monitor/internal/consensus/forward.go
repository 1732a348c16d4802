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
	"understudy.example/pkg/transport/web"
	"understudy.example/pkg/transport/wire"
)

const (
	// leaderTimeout bounds the wait for an election, during which the leader is looked up every leaderPollInterval.
	leaderTimeout      = time.Second
	leaderPollInterval = 10 * time.Millisecond
	// maxSenderBytes bounds the text that names the sender of a forwarded request, in bytes.
	maxSenderBytes = 200
)

// AtLeader returns a handler that runs next if this monitor leads, and otherwise forwards the request to the
// leader.
//
// An operator may send an order to any monitor, but it must take effect at most once: a repeated switchover would
// move the primary again. Orders have no ids by which a leader could recognize a repetition. So the obvious way, to
// retry after any error until some leader answers, is wrong. These rules apply instead:
//   - A request makes at most one hop. A forwarded one has the header [wire.HeaderForwarded]. If its receiver does
//     not lead, it refuses the request. So two monitors that each take the other for the leader cannot pass it in
//     circles.
//   - A request is sent again only if no leader can have acted on it: it only reads, or the attempt failed before
//     it was sent. [web.Forward] returns an error in just these cases. If the connection breaks later, the client
//     gets outcome_unknown, and the operator decides.
//   - An order expires. [web.Forward] gives it a deadline on the leader's own clock. So a leader that was frozen
//     does not carry out an order long after its sender has given up.
//
// The wait for a leader and all attempts to reach one share leaderTimeout. An attempt that has begun is not cut
// short by it. Everything runs in the request's goroutine, and no lock is held.
//
// next can still find that the leadership was lost a moment ago. [Store.Apply] then fails, and nothing repeats the
// request.
func (m *Membership) AtLeader(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		forwardedFor := r.Header.Get(wire.HeaderForwarded)
		if !m.Store.IsLeader() {
			// The body is kept in memory, because a second attempt, or next, must be able to read it again.
			body, err := web.ReadBody(w, r, wire.MaxAdminRequest, nil)
			if err != nil {
				web.WriteError(w, err)
				return
			}
			r.Body = web.BufferedBody(body)
			if done := m.forward(w, r, forwardedFor); done {
				return
			}
		}
		if forwardedFor != "" {
			r.RemoteAddr = protocol.Line(forwardedFor, maxSenderBytes) // Logs and the history name the original sender.
		}
		next.ServeHTTP(w, r)
	})
}

// forward sends a request to the leader, and writes the answer or an error to w. through is the request's header
// [wire.HeaderForwarded]. If this monitor becomes the leader meanwhile, forward writes nothing and returns false.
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
			web.WriteError(w, problem.Errorf(problem.NoLeader, "%s", problem.Text(m.CheckJoined())))
			return true
		case !ok:
			web.WriteError(w, problem.Errorf(problem.NoLeader, "%s cannot reach a leader: %v", m.Name,
				cmp.Or(m.checkQuorumHasLogs(), m.checkElectable(),
					errors.New("wait for an election, or check that a quorum of monitors is running and connected"))))
			return true
		case forwardedFor != "":
			web.WriteError(w, problem.Errorf(problem.NoLeader, "%s is no longer the leader: retry the request", m.Name))
			return true
		}
		if web.Forward(m.client, w, out, address, web.ClockTimeout) == nil {
			return true
		}
		// No leader has acted on the request, so it can be sent again. When ctx ends, awaitLeader ends the loop.
		_ = wake.Sleep(ctx, leaderPollInterval)
	}
}

// awaitLeader waits until another monitor is known to lead, or this one is ready to. ok is false if ctx has ended.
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
