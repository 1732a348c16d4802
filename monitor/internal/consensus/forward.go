package consensus

import (
	"cmp"
	"context"
	"net/http"
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/web"
	"understudy.example/pkg/transport/wire"
)

const (
	// leaderWait bounds the wait for an election.
	leaderWait = time.Second
	leaderPoll = 10 * time.Millisecond
	// maxSender bounds the text that names the sender of a forwarded request, in bytes.
	maxSender = 200
)

// AtLeader runs next if this monitor leads, and otherwise forwards the request to the leader. A
// request is forwarded only once.
func (p *Membership) AtLeader(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		through := r.Header.Get(wire.HeaderForwarded)
		if !p.Store.Leader() {
			body, err := web.ReadBody(w, r, wire.MaxOrder, nil)
			if err != nil {
				web.WriteError(w, err)
				return
			}
			r.Body = web.WholeBody(body)
			if done := p.forward(w, r, through); done {
				return
			}
		}
		if through != "" {
			r.RemoteAddr = protocol.Line(through, maxSender) // for logs and the history
		}
		next.ServeHTTP(w, r)
	})
}

// forward sends a request to the leader. It returns false if this monitor leads.
func (p *Membership) forward(w http.ResponseWriter, r *http.Request, through string) (done bool) {
	out := r.Clone(r.Context())
	out.Header.Set(wire.HeaderForwarded, r.RemoteAddr+" through "+p.Name)
	ctx, cancel := context.WithTimeout(r.Context(), leaderWait)
	defer cancel()
	for {
		address, ok := p.awaitLeader(ctx)
		switch {
		case p.Store.Leader():
			return false
		case !ok && p.Waiting() != "":
			web.WriteError(w, problem.Errorf(problem.NoLeader, "%s", p.Waiting()))
			return true
		case !ok:
			web.WriteError(w, problem.Errorf(problem.NoLeader, "%s reaches no leader of the monitors: %s", p.Name,
				cmp.Or(p.lost(), "wait for an election, or make sure that a majority of the monitors runs and is connected")))
			return true
		case through != "":
			web.WriteError(w, problem.Errorf(problem.NoLeader, "%s no longer leads: send the request again", p.Name))
			return true
		}
		if web.Forward(p.client, w, out, address) == nil {
			return true
		}
		_ = wake.Sleep(ctx, leaderPoll) // the leader did not receive the request, so it can be sent to the next one
	}
}

// awaitLeader waits until a leader is known, which may be this monitor.
func (p *Membership) awaitLeader(ctx context.Context) (address string, ok bool) {
	for {
		address = p.Store.leaderAddress()
		if p.Store.Leader() || address != "" && p.Store.LeaderName() != p.Name {
			return address, ctx.Err() == nil
		}
		if wake.Sleep(ctx, leaderPoll) != nil {
			return "", false
		}
	}
}
