package admin

import (
	"cmp"
	"context"
	"net/http"
	"time"

	"understudy.example/monitor/failover"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/transport/access"
)

const (
	// nodesTimeout bounds the wait for the nodes to act on a registry change. An asynchronous standby that misses the
	// push learns of the change with its next heartbeat.
	nodesTimeout = time.Second + protocol.AsyncHeartbeatInterval
	// pollInterval is how often the nodes' reports are checked during that wait.
	pollInterval = 20 * time.Millisecond
)

// request is an admin request in progress.
type request struct {
	Options
	w        http.ResponseWriter
	r        *http.Request
	name     string // node, map, monitor or user named in the path
	operator string // the sender, for the log and the history
	params   auditParams

	// serial is a lock that all requests to this path share, for actions that must be serialized. It is held across a
	// Raft commit, so it is a channel: waiting for a mutex would stop the clock of testing/synctest.
	serial chan struct{}
}

// auditParams is the allowlist of request body fields for the audit log. Other fields may contain credentials.
type auditParams struct {
	Name       string `json:"name,omitempty"`
	Node       string `json:"node,omitempty"`
	Map        string `json:"map,omitempty"`
	To         string `json:"to,omitempty"`
	Permission string `json:"permission,omitempty"`
	Reason     string `json:"reason,omitempty"`
	On         *bool  `json:"on,omitempty"`
	Force      bool   `json:"force,omitempty"`
	Limit      *int64 `json:"limit,omitempty"`
	Patch      string `json:"patch,omitempty"` // body of a settings change

	// These describe a restore of selected keys.
	Selection   string `json:"selection,omitempty"`
	Finished    bool   `json:"finished,omitempty"`
	Keys        int    `json:"keys,omitempty"`
	Overwritten int    `json:"overwritten,omitempty"`
}

// audit logs the request and its outcome. A request that may have taken effect is never sampled. That includes
// retryable errors, which are also returned when a commit or a subsequent wait is interrupted.
func (r *request) audit(err error) {
	kind, result := access.AuditAdmin, "admin request succeeded"
	switch code, isRead := problem.CodeOf(err), r.r.Method == http.MethodGet || r.r.Method == http.MethodHead; {
	case code == problem.Forbidden:
		return // The router logs it as a denial.
	case err != nil && !isRead && (code == "" || code == problem.OutcomeUnknown || code.Meaning().Retryable):
		result = "admin request outcome unknown"
	case err != nil:
		kind, result = access.AuditAdminFailed, "admin request failed"
	case isRead:
		kind = access.AuditBackup
	}
	object := cmp.Or(r.name, r.params.Name, r.params.Node, r.params.Map, "cluster")
	r.Users.Audit(r.r.Context(), kind, r.r.Method+" "+r.r.URL.Path, object).AnErr("reason", err).
		Interface("params", r.params).Msg(result)
}

// queryFlag reports whether the query contains name=true.
func (r *request) queryFlag(name string) bool { return r.r.URL.Query().Get(name) == "true" }

// propose runs decide as an event, commits the command it returns, and returns the resulting registry. If decide fails,
// nothing is applied. The commit happens after the event, so other commands may intervene.
func (r *request) propose(
	ctx context.Context, decide func(m *failover.Monitor, now time.Time) (registry.Command, error),
) (registry.Registry, error) {
	var cmd registry.Command
	var rejection error
	err := r.Coordinator.RunEvent(func(m *failover.Monitor, now time.Time) { cmd, rejection = decide(m, now) })
	if err != nil {
		return registry.Registry{}, err
	}
	if rejection != nil {
		return registry.Registry{}, rejection
	}
	return r.apply(ctx, cmd)
}

// apply commits a command without consulting the rules, and returns the resulting registry. Every error carries a
// problem code.
func (r *request) apply(ctx context.Context, cmd registry.Command) (registry.Registry, error) {
	reg, err := r.Store.Apply(ctx, cmd)
	if err == nil || problem.CodeOf(err) != "" {
		return reg, err
	}
	return reg, problem.Errorf(problem.Overloaded, "failed to apply registry change: %v", err)
}

// await waits until done returns true, and reports whether it did. It gives up after nodesTimeout, when ctx is done, or
// when the monitor stops. The request has already taken effect by then, so most callers merely note this in their
// response.
//
// done runs as an event and must not block. It is evaluated after every change to a primary or the history, and also
// every pollInterval, because other changes in the nodes' reports do not wake subscribers.
func (r *request) await(ctx context.Context, done func(m *failover.Monitor, now time.Time) bool) (ok bool) {
	ctx, cancel := context.WithTimeout(ctx, nodesTimeout)
	defer cancel()
	for {
		_, _, changed := r.Coordinator.Latest()
		err := r.Coordinator.RunEvent(func(m *failover.Monitor, now time.Time) { ok = done(m, now) })
		if ok || err != nil {
			return ok
		}
		select {
		case <-changed:
		case <-time.After(pollInterval):
		case <-ctx.Done():
			return false
		}
	}
}

// isServing reports whether a map has a serving primary in the given epoch or later.
func (r *request) isServing(id protocol.MapID, epoch protocol.Epoch) bool {
	primaries, _, _ := r.Coordinator.Latest()
	for _, p := range primaries {
		if p.Map == id {
			return p.Serving && p.Epoch >= epoch
		}
	}
	return false
}

func unknownNode(name string) error {
	return problem.Errorf(problem.NotFound, "node %q not found", name)
}
